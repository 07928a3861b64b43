from psyche_p2p.wire.generated import common_pb2 as _common_pb2
from psyche_p2p.wire.generated import round_pb2 as _round_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BlobKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BLOB_KIND_UNSPECIFIED: _ClassVar[BlobKind]
    BLOB_KIND_UPDATE: _ClassVar[BlobKind]
    BLOB_KIND_TEACHER_TARGETS: _ClassVar[BlobKind]
    BLOB_KIND_PARAMETERS: _ClassVar[BlobKind]
    BLOB_KIND_PIECE: _ClassVar[BlobKind]
    BLOB_KIND_SUM: _ClassVar[BlobKind]
BLOB_KIND_UNSPECIFIED: BlobKind
BLOB_KIND_UPDATE: BlobKind
BLOB_KIND_TEACHER_TARGETS: BlobKind
BLOB_KIND_PARAMETERS: BlobKind
BLOB_KIND_PIECE: BlobKind
BLOB_KIND_SUM: BlobKind

class TensorEntry(_message.Message):
    __slots__ = ("name", "shape", "dtype")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHAPE_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    name: str
    shape: _containers.RepeatedScalarFieldContainer[int]
    dtype: str
    def __init__(self, name: _Optional[str] = ..., shape: _Optional[_Iterable[int]] = ..., dtype: _Optional[str] = ...) -> None: ...

class Section(_message.Message):
    __slots__ = ("name", "size_bytes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    size_bytes: int
    def __init__(self, name: _Optional[str] = ..., size_bytes: _Optional[int] = ...) -> None: ...

class CodecParameters(_message.Message):
    __slots__ = ("name", "payload", "chunk_size", "top_k")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    CHUNK_SIZE_FIELD_NUMBER: _ClassVar[int]
    TOP_K_FIELD_NUMBER: _ClassVar[int]
    name: str
    payload: str
    chunk_size: int
    top_k: int
    def __init__(self, name: _Optional[str] = ..., payload: _Optional[str] = ..., chunk_size: _Optional[int] = ..., top_k: _Optional[int] = ...) -> None: ...

class Arithmetic(_message.Message):
    __slots__ = ("environment", "fingerprint", "is_bfloat16", "micro_batch", "threads", "graphs", "is_repeatable")
    ENVIRONMENT_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    IS_BFLOAT16_FIELD_NUMBER: _ClassVar[int]
    MICRO_BATCH_FIELD_NUMBER: _ClassVar[int]
    THREADS_FIELD_NUMBER: _ClassVar[int]
    GRAPHS_FIELD_NUMBER: _ClassVar[int]
    IS_REPEATABLE_FIELD_NUMBER: _ClassVar[int]
    environment: str
    fingerprint: int
    is_bfloat16: bool
    micro_batch: int
    threads: int
    graphs: str
    is_repeatable: bool
    def __init__(self, environment: _Optional[str] = ..., fingerprint: _Optional[int] = ..., is_bfloat16: _Optional[bool] = ..., micro_batch: _Optional[int] = ..., threads: _Optional[int] = ..., graphs: _Optional[str] = ..., is_repeatable: _Optional[bool] = ...) -> None: ...

class BlobHeader(_message.Message):
    __slots__ = ("version", "kind", "run_id", "epoch", "round", "batch", "producer", "tier", "schema_hash", "codec", "tensors", "sections", "tokens", "loss", "payload_hash", "targets_commitment", "param_round", "previous", "shard_count", "shard", "helper", "max_tier", "arithmetic", "prefix")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_HASH_FIELD_NUMBER: _ClassVar[int]
    CODEC_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    SECTIONS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_HASH_FIELD_NUMBER: _ClassVar[int]
    TARGETS_COMMITMENT_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROUND_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    SHARD_COUNT_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    HELPER_FIELD_NUMBER: _ClassVar[int]
    MAX_TIER_FIELD_NUMBER: _ClassVar[int]
    ARITHMETIC_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    version: int
    kind: BlobKind
    run_id: bytes
    epoch: int
    round: int
    batch: _common_pb2.BatchInterval
    producer: bytes
    tier: int
    schema_hash: bytes
    codec: CodecParameters
    tensors: _containers.RepeatedCompositeFieldContainer[TensorEntry]
    sections: _containers.RepeatedCompositeFieldContainer[Section]
    tokens: int
    loss: float
    payload_hash: bytes
    targets_commitment: _round_pb2.SignedCommitment
    param_round: int
    previous: bytes
    shard_count: int
    shard: int
    helper: _common_pb2.Helper
    max_tier: int
    arithmetic: Arithmetic
    prefix: Prefix
    def __init__(self, version: _Optional[int] = ..., kind: _Optional[_Union[BlobKind, str]] = ..., run_id: _Optional[bytes] = ..., epoch: _Optional[int] = ..., round: _Optional[int] = ..., batch: _Optional[_Union[_common_pb2.BatchInterval, _Mapping]] = ..., producer: _Optional[bytes] = ..., tier: _Optional[int] = ..., schema_hash: _Optional[bytes] = ..., codec: _Optional[_Union[CodecParameters, _Mapping]] = ..., tensors: _Optional[_Iterable[_Union[TensorEntry, _Mapping]]] = ..., sections: _Optional[_Iterable[_Union[Section, _Mapping]]] = ..., tokens: _Optional[int] = ..., loss: _Optional[float] = ..., payload_hash: _Optional[bytes] = ..., targets_commitment: _Optional[_Union[_round_pb2.SignedCommitment, _Mapping]] = ..., param_round: _Optional[int] = ..., previous: _Optional[bytes] = ..., shard_count: _Optional[int] = ..., shard: _Optional[int] = ..., helper: _Optional[_Union[_common_pb2.Helper, _Mapping]] = ..., max_tier: _Optional[int] = ..., arithmetic: _Optional[_Union[Arithmetic, _Mapping]] = ..., prefix: _Optional[_Union[Prefix, _Mapping]] = ...) -> None: ...

class ChunkManifest(_message.Message):
    __slots__ = ("size_bytes", "chunks")
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    size_bytes: int
    chunks: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, size_bytes: _Optional[int] = ..., chunks: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Prefix(_message.Message):
    __slots__ = ("samples", "steps", "early_steps")
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    EARLY_STEPS_FIELD_NUMBER: _ClassVar[int]
    samples: int
    steps: int
    early_steps: int
    def __init__(self, samples: _Optional[int] = ..., steps: _Optional[int] = ..., early_steps: _Optional[int] = ...) -> None: ...
