from psyche_p2p.wire.generated import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DifferenceKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DIFFERENCE_KIND_UNSPECIFIED: _ClassVar[DifferenceKind]
    DIFFERENCE_KIND_SMALL: _ClassVar[DifferenceKind]
    DIFFERENCE_KIND_UNEXPLAINED: _ClassVar[DifferenceKind]
    DIFFERENCE_KIND_SCORES: _ClassVar[DifferenceKind]
DIFFERENCE_KIND_UNSPECIFIED: DifferenceKind
DIFFERENCE_KIND_SMALL: DifferenceKind
DIFFERENCE_KIND_UNEXPLAINED: DifferenceKind
DIFFERENCE_KIND_SCORES: DifferenceKind

class Commitment(_message.Message):
    __slots__ = ("epoch", "round", "batch", "blob_hash", "size_bytes", "payload_hash", "tokens_per_s", "needs_previous", "untrained")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    BLOB_HASH_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_HASH_FIELD_NUMBER: _ClassVar[int]
    TOKENS_PER_S_FIELD_NUMBER: _ClassVar[int]
    NEEDS_PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    UNTRAINED_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    round: int
    batch: _common_pb2.BatchInterval
    blob_hash: bytes
    size_bytes: int
    payload_hash: bytes
    tokens_per_s: int
    needs_previous: bool
    untrained: int
    def __init__(self, epoch: _Optional[int] = ..., round: _Optional[int] = ..., batch: _Optional[_Union[_common_pb2.BatchInterval, _Mapping]] = ..., blob_hash: _Optional[bytes] = ..., size_bytes: _Optional[int] = ..., payload_hash: _Optional[bytes] = ..., tokens_per_s: _Optional[int] = ..., needs_previous: _Optional[bool] = ..., untrained: _Optional[int] = ...) -> None: ...

class SignedCommitment(_message.Message):
    __slots__ = ("commitment", "signature")
    COMMITMENT_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    commitment: Commitment
    signature: bytes
    def __init__(self, commitment: _Optional[_Union[Commitment, _Mapping]] = ..., signature: _Optional[bytes] = ...) -> None: ...

class AttestedBlob(_message.Message):
    __slots__ = ("batch", "trainer", "blob_hash", "payload_hash", "untrained")
    BATCH_FIELD_NUMBER: _ClassVar[int]
    TRAINER_FIELD_NUMBER: _ClassVar[int]
    BLOB_HASH_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_HASH_FIELD_NUMBER: _ClassVar[int]
    UNTRAINED_FIELD_NUMBER: _ClassVar[int]
    batch: _common_pb2.BatchInterval
    trainer: bytes
    blob_hash: bytes
    payload_hash: bytes
    untrained: int
    def __init__(self, batch: _Optional[_Union[_common_pb2.BatchInterval, _Mapping]] = ..., trainer: _Optional[bytes] = ..., blob_hash: _Optional[bytes] = ..., payload_hash: _Optional[bytes] = ..., untrained: _Optional[int] = ...) -> None: ...

class RoundSize(_message.Message):
    __slots__ = ("growth", "bits", "exchange_ms", "has_early_steps")
    GROWTH_FIELD_NUMBER: _ClassVar[int]
    BITS_FIELD_NUMBER: _ClassVar[int]
    EXCHANGE_MS_FIELD_NUMBER: _ClassVar[int]
    HAS_EARLY_STEPS_FIELD_NUMBER: _ClassVar[int]
    growth: int
    bits: float
    exchange_ms: int
    has_early_steps: bool
    def __init__(self, growth: _Optional[int] = ..., bits: _Optional[float] = ..., exchange_ms: _Optional[int] = ..., has_early_steps: _Optional[bool] = ...) -> None: ...

class Attestation(_message.Message):
    __slots__ = ("epoch", "round", "blobs", "param_round", "param_roots", "is_deserted", "wanted_size")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    BLOBS_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROUND_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROOTS_FIELD_NUMBER: _ClassVar[int]
    IS_DESERTED_FIELD_NUMBER: _ClassVar[int]
    WANTED_SIZE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    round: int
    blobs: _containers.RepeatedCompositeFieldContainer[AttestedBlob]
    param_round: int
    param_roots: _containers.RepeatedScalarFieldContainer[bytes]
    is_deserted: bool
    wanted_size: RoundSize
    def __init__(self, epoch: _Optional[int] = ..., round: _Optional[int] = ..., blobs: _Optional[_Iterable[_Union[AttestedBlob, _Mapping]]] = ..., param_round: _Optional[int] = ..., param_roots: _Optional[_Iterable[bytes]] = ..., is_deserted: _Optional[bool] = ..., wanted_size: _Optional[_Union[RoundSize, _Mapping]] = ...) -> None: ...

class ShardSum(_message.Message):
    __slots__ = ("shard", "blob_hash", "size_bytes")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    BLOB_HASH_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    shard: int
    blob_hash: bytes
    size_bytes: int
    def __init__(self, shard: _Optional[int] = ..., blob_hash: _Optional[bytes] = ..., size_bytes: _Optional[int] = ...) -> None: ...

class Receipt(_message.Message):
    __slots__ = ("epoch", "round", "held", "digest", "time_ms")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    round: int
    held: bytes
    digest: bytes
    time_ms: int
    def __init__(self, epoch: _Optional[int] = ..., round: _Optional[int] = ..., held: _Optional[bytes] = ..., digest: _Optional[bytes] = ..., time_ms: _Optional[int] = ...) -> None: ...

class Reduction(_message.Message):
    __slots__ = ("epoch", "round", "sum")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    SUM_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    round: int
    sum: ShardSum
    def __init__(self, epoch: _Optional[int] = ..., round: _Optional[int] = ..., sum: _Optional[_Union[ShardSum, _Mapping]] = ...) -> None: ...

class Dispute(_message.Message):
    __slots__ = ("epoch", "round", "shard", "stripe")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    STRIPE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    round: int
    shard: int
    stripe: int
    def __init__(self, epoch: _Optional[int] = ..., round: _Optional[int] = ..., shard: _Optional[int] = ..., stripe: _Optional[int] = ...) -> None: ...

class SumAttestation(_message.Message):
    __slots__ = ("epoch", "round", "sums", "faulty", "time_ms")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    FAULTY_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    round: int
    sums: _containers.RepeatedCompositeFieldContainer[ShardSum]
    faulty: bytes
    time_ms: int
    def __init__(self, epoch: _Optional[int] = ..., round: _Optional[int] = ..., sums: _Optional[_Iterable[_Union[ShardSum, _Mapping]]] = ..., faulty: _Optional[bytes] = ..., time_ms: _Optional[int] = ...) -> None: ...

class Verdict(_message.Message):
    __slots__ = ("peer", "round", "tier", "student", "is_failed", "helper")
    PEER_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    STUDENT_FIELD_NUMBER: _ClassVar[int]
    IS_FAILED_FIELD_NUMBER: _ClassVar[int]
    HELPER_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    round: int
    tier: int
    student: bytes
    is_failed: bool
    helper: _common_pb2.Helper
    def __init__(self, peer: _Optional[bytes] = ..., round: _Optional[int] = ..., tier: _Optional[int] = ..., student: _Optional[bytes] = ..., is_failed: _Optional[bool] = ..., helper: _Optional[_Union[_common_pb2.Helper, _Mapping]] = ...) -> None: ...

class Difference(_message.Message):
    __slots__ = ("peer", "round", "distance", "kind")
    PEER_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    DISTANCE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    round: int
    distance: float
    kind: DifferenceKind
    def __init__(self, peer: _Optional[bytes] = ..., round: _Optional[int] = ..., distance: _Optional[float] = ..., kind: _Optional[_Union[DifferenceKind, str]] = ...) -> None: ...

class LastAudit(_message.Message):
    __slots__ = ("peer", "last_round", "has_passed", "time_ms")
    PEER_FIELD_NUMBER: _ClassVar[int]
    LAST_ROUND_FIELD_NUMBER: _ClassVar[int]
    HAS_PASSED_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    last_round: int
    has_passed: bool
    time_ms: int
    def __init__(self, peer: _Optional[bytes] = ..., last_round: _Optional[int] = ..., has_passed: _Optional[bool] = ..., time_ms: _Optional[int] = ...) -> None: ...

class HeldoutLoss(_message.Message):
    __slots__ = ("param_round", "tier", "samples", "loss", "tokens", "is_extended")
    PARAM_ROUND_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    IS_EXTENDED_FIELD_NUMBER: _ClassVar[int]
    param_round: int
    tier: int
    samples: _common_pb2.BatchInterval
    loss: float
    tokens: int
    is_extended: bool
    def __init__(self, param_round: _Optional[int] = ..., tier: _Optional[int] = ..., samples: _Optional[_Union[_common_pb2.BatchInterval, _Mapping]] = ..., loss: _Optional[float] = ..., tokens: _Optional[int] = ..., is_extended: _Optional[bool] = ...) -> None: ...
