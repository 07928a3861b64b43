from psyche_p2p.wire.generated import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROLE_UNSPECIFIED: _ClassVar[Role]
    ROLE_TRAINER: _ClassVar[Role]
    ROLE_WITNESS: _ClassVar[Role]

class Denial(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DENIAL_UNSPECIFIED: _ClassVar[Denial]
    DENIAL_NOT_INVITED: _ClassVar[Denial]
    DENIAL_BLOCKED: _ClassVar[Denial]
    DENIAL_EJECTED: _ClassVar[Denial]
    DENIAL_OTHER_RUN: _ClassVar[Denial]
    DENIAL_FORGED: _ClassVar[Denial]
    DENIAL_EXPIRED: _ClassVar[Denial]
    DENIAL_REVOKED: _ClassVar[Denial]
    DENIAL_USED_UP: _ClassVar[Denial]
    DENIAL_CLOSED: _ClassVar[Denial]

class OwnerAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OWNER_ACTION_UNSPECIFIED: _ClassVar[OwnerAction]
    OWNER_ACTION_PAUSE: _ClassVar[OwnerAction]
    OWNER_ACTION_RESUME: _ClassVar[OwnerAction]
    OWNER_ACTION_BAN: _ClassVar[OwnerAction]
    OWNER_ACTION_INVITE: _ClassVar[OwnerAction]
    OWNER_ACTION_REWIND: _ClassVar[OwnerAction]
    OWNER_ACTION_AMEND: _ClassVar[OwnerAction]
    OWNER_ACTION_MARK_PAID: _ClassVar[OwnerAction]
    OWNER_ACTION_DROP_FULL_MODEL: _ClassVar[OwnerAction]

class Phase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PHASE_UNSPECIFIED: _ClassVar[Phase]
    PHASE_WAITING_FOR_MEMBERS: _ClassVar[Phase]
    PHASE_WARMUP: _ClassVar[Phase]
    PHASE_TRAIN: _ClassVar[Phase]
    PHASE_COOLDOWN: _ClassVar[Phase]
    PHASE_PAUSED: _ClassVar[Phase]
    PHASE_FINISHED: _ClassVar[Phase]
ROLE_UNSPECIFIED: Role
ROLE_TRAINER: Role
ROLE_WITNESS: Role
DENIAL_UNSPECIFIED: Denial
DENIAL_NOT_INVITED: Denial
DENIAL_BLOCKED: Denial
DENIAL_EJECTED: Denial
DENIAL_OTHER_RUN: Denial
DENIAL_FORGED: Denial
DENIAL_EXPIRED: Denial
DENIAL_REVOKED: Denial
DENIAL_USED_UP: Denial
DENIAL_CLOSED: Denial
OWNER_ACTION_UNSPECIFIED: OwnerAction
OWNER_ACTION_PAUSE: OwnerAction
OWNER_ACTION_RESUME: OwnerAction
OWNER_ACTION_BAN: OwnerAction
OWNER_ACTION_INVITE: OwnerAction
OWNER_ACTION_REWIND: OwnerAction
OWNER_ACTION_AMEND: OwnerAction
OWNER_ACTION_MARK_PAID: OwnerAction
OWNER_ACTION_DROP_FULL_MODEL: OwnerAction
PHASE_UNSPECIFIED: Phase
PHASE_WAITING_FOR_MEMBERS: Phase
PHASE_WARMUP: Phase
PHASE_TRAIN: Phase
PHASE_COOLDOWN: Phase
PHASE_PAUSED: Phase
PHASE_FINISHED: Phase

class Capabilities(_message.Message):
    __slots__ = ("tokens_per_s", "memory_bytes", "device", "step_ms", "uplink_mbps", "environment", "update_parameters", "is_relayed", "has_slow_downlink")
    TOKENS_PER_S_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    STEP_MS_FIELD_NUMBER: _ClassVar[int]
    UPLINK_MBPS_FIELD_NUMBER: _ClassVar[int]
    ENVIRONMENT_FIELD_NUMBER: _ClassVar[int]
    UPDATE_PARAMETERS_FIELD_NUMBER: _ClassVar[int]
    IS_RELAYED_FIELD_NUMBER: _ClassVar[int]
    HAS_SLOW_DOWNLINK_FIELD_NUMBER: _ClassVar[int]
    tokens_per_s: int
    memory_bytes: int
    device: str
    step_ms: int
    uplink_mbps: int
    environment: str
    update_parameters: int
    is_relayed: bool
    has_slow_downlink: bool
    def __init__(self, tokens_per_s: _Optional[int] = ..., memory_bytes: _Optional[int] = ..., device: _Optional[str] = ..., step_ms: _Optional[int] = ..., uplink_mbps: _Optional[int] = ..., environment: _Optional[str] = ..., update_parameters: _Optional[int] = ..., is_relayed: _Optional[bool] = ..., has_slow_downlink: _Optional[bool] = ...) -> None: ...

class Invitation(_message.Message):
    __slots__ = ("run_id", "inviter", "key", "expires_ms", "uses")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    INVITER_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    USES_FIELD_NUMBER: _ClassVar[int]
    run_id: bytes
    inviter: bytes
    key: bytes
    expires_ms: int
    uses: int
    def __init__(self, run_id: _Optional[bytes] = ..., inviter: _Optional[bytes] = ..., key: _Optional[bytes] = ..., expires_ms: _Optional[int] = ..., uses: _Optional[int] = ...) -> None: ...

class SignedInvitation(_message.Message):
    __slots__ = ("invitation", "signature")
    INVITATION_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    invitation: Invitation
    signature: bytes
    def __init__(self, invitation: _Optional[_Union[Invitation, _Mapping]] = ..., signature: _Optional[bytes] = ...) -> None: ...

class Ticket(_message.Message):
    __slots__ = ("signed", "proof")
    SIGNED_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    signed: SignedInvitation
    proof: bytes
    def __init__(self, signed: _Optional[_Union[SignedInvitation, _Mapping]] = ..., proof: _Optional[bytes] = ...) -> None: ...

class Revocation(_message.Message):
    __slots__ = ("signed",)
    SIGNED_FIELD_NUMBER: _ClassVar[int]
    signed: SignedInvitation
    def __init__(self, signed: _Optional[_Union[SignedInvitation, _Mapping]] = ...) -> None: ...

class Join(_message.Message):
    __slots__ = ("roles", "tier", "capabilities", "addresses", "tls_fingerprint", "schema_hash", "nonce", "name", "protocol_version", "ticket", "helper")
    ROLES_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    CAPABILITIES_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    TLS_FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_HASH_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    HELPER_FIELD_NUMBER: _ClassVar[int]
    roles: _containers.RepeatedScalarFieldContainer[Role]
    tier: int
    capabilities: Capabilities
    addresses: _containers.RepeatedScalarFieldContainer[str]
    tls_fingerprint: bytes
    schema_hash: bytes
    nonce: int
    name: str
    protocol_version: int
    ticket: Ticket
    helper: _common_pb2.Helper
    def __init__(self, roles: _Optional[_Iterable[_Union[Role, str]]] = ..., tier: _Optional[int] = ..., capabilities: _Optional[_Union[Capabilities, _Mapping]] = ..., addresses: _Optional[_Iterable[str]] = ..., tls_fingerprint: _Optional[bytes] = ..., schema_hash: _Optional[bytes] = ..., nonce: _Optional[int] = ..., name: _Optional[str] = ..., protocol_version: _Optional[int] = ..., ticket: _Optional[_Union[Ticket, _Mapping]] = ..., helper: _Optional[_Union[_common_pb2.Helper, _Mapping]] = ...) -> None: ...

class Withdraw(_message.Message):
    __slots__ = ("epoch", "reason", "nonce")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    reason: str
    nonce: int
    def __init__(self, epoch: _Optional[int] = ..., reason: _Optional[str] = ..., nonce: _Optional[int] = ...) -> None: ...

class WarmupDone(_message.Message):
    __slots__ = ("epoch", "param_round", "param_root", "join_nonce")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROUND_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROOT_FIELD_NUMBER: _ClassVar[int]
    JOIN_NONCE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    param_round: int
    param_root: bytes
    join_nonce: int
    def __init__(self, epoch: _Optional[int] = ..., param_round: _Optional[int] = ..., param_root: _Optional[bytes] = ..., join_nonce: _Optional[int] = ...) -> None: ...

class Recount(_message.Message):
    __slots__ = ("epoch", "param_round", "param_roots")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROUND_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROOTS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    param_round: int
    param_roots: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, epoch: _Optional[int] = ..., param_round: _Optional[int] = ..., param_roots: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Absence(_message.Message):
    __slots__ = ("peer", "time_ms")
    PEER_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    time_ms: int
    def __init__(self, peer: _Optional[bytes] = ..., time_ms: _Optional[int] = ...) -> None: ...

class Amendment(_message.Message):
    __slots__ = ("epoch", "total_tokens", "learning_rate", "max_speed_ratio")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    TOTAL_TOKENS_FIELD_NUMBER: _ClassVar[int]
    LEARNING_RATE_FIELD_NUMBER: _ClassVar[int]
    MAX_SPEED_RATIO_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    total_tokens: int
    learning_rate: float
    max_speed_ratio: int
    def __init__(self, epoch: _Optional[int] = ..., total_tokens: _Optional[int] = ..., learning_rate: _Optional[float] = ..., max_speed_ratio: _Optional[int] = ...) -> None: ...

class Payout(_message.Message):
    __slots__ = ("since_epoch", "until_epoch", "statement_hash")
    SINCE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    UNTIL_EPOCH_FIELD_NUMBER: _ClassVar[int]
    STATEMENT_HASH_FIELD_NUMBER: _ClassVar[int]
    since_epoch: int
    until_epoch: int
    statement_hash: bytes
    def __init__(self, since_epoch: _Optional[int] = ..., until_epoch: _Optional[int] = ..., statement_hash: _Optional[bytes] = ...) -> None: ...

class OwnerOrder(_message.Message):
    __slots__ = ("action", "nonce", "peer", "amendment", "payout", "round")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    AMENDMENT_FIELD_NUMBER: _ClassVar[int]
    PAYOUT_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    action: OwnerAction
    nonce: int
    peer: bytes
    amendment: Amendment
    payout: Payout
    round: int
    def __init__(self, action: _Optional[_Union[OwnerAction, str]] = ..., nonce: _Optional[int] = ..., peer: _Optional[bytes] = ..., amendment: _Optional[_Union[Amendment, _Mapping]] = ..., payout: _Optional[_Union[Payout, _Mapping]] = ..., round: _Optional[int] = ...) -> None: ...
