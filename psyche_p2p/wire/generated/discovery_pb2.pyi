from psyche_p2p.wire.generated import membership_pb2 as _membership_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PeerRecord(_message.Message):
    __slots__ = ("instance", "roles", "tier", "addresses", "is_hub", "certificate", "certificate_signature")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    IS_HUB_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    instance: int
    roles: _containers.RepeatedScalarFieldContainer[_membership_pb2.Role]
    tier: int
    addresses: _containers.RepeatedScalarFieldContainer[str]
    is_hub: bool
    certificate: bytes
    certificate_signature: bytes
    def __init__(self, instance: _Optional[int] = ..., roles: _Optional[_Iterable[_Union[_membership_pb2.Role, str]]] = ..., tier: _Optional[int] = ..., addresses: _Optional[_Iterable[str]] = ..., is_hub: _Optional[bool] = ..., certificate: _Optional[bytes] = ..., certificate_signature: _Optional[bytes] = ...) -> None: ...

class RunListing(_message.Message):
    __slots__ = ("run_id", "name")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    run_id: bytes
    name: str
    def __init__(self, run_id: _Optional[bytes] = ..., name: _Optional[str] = ...) -> None: ...

class Endpoint(_message.Message):
    __slots__ = ("peer", "addresses")
    PEER_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    addresses: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, peer: _Optional[bytes] = ..., addresses: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Voucher(_message.Message):
    __slots__ = ("inviter", "secret", "expires_ms", "uses", "signature")
    INVITER_FIELD_NUMBER: _ClassVar[int]
    SECRET_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    USES_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    inviter: bytes
    secret: bytes
    expires_ms: int
    uses: int
    signature: bytes
    def __init__(self, inviter: _Optional[bytes] = ..., secret: _Optional[bytes] = ..., expires_ms: _Optional[int] = ..., uses: _Optional[int] = ..., signature: _Optional[bytes] = ...) -> None: ...

class InviteCode(_message.Message):
    __slots__ = ("run_id", "endpoints", "height", "block_hash", "voucher")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    ENDPOINTS_FIELD_NUMBER: _ClassVar[int]
    HEIGHT_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASH_FIELD_NUMBER: _ClassVar[int]
    VOUCHER_FIELD_NUMBER: _ClassVar[int]
    run_id: bytes
    endpoints: _containers.RepeatedCompositeFieldContainer[Endpoint]
    height: int
    block_hash: bytes
    voucher: Voucher
    def __init__(self, run_id: _Optional[bytes] = ..., endpoints: _Optional[_Iterable[_Union[Endpoint, _Mapping]]] = ..., height: _Optional[int] = ..., block_hash: _Optional[bytes] = ..., voucher: _Optional[_Union[Voucher, _Mapping]] = ...) -> None: ...
