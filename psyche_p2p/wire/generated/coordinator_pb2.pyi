from psyche_p2p.wire.generated import common_pb2 as _common_pb2
from psyche_p2p.wire.generated import consensus_pb2 as _consensus_pb2
from psyche_p2p.wire.generated import membership_pb2 as _membership_pb2
from psyche_p2p.wire.generated import round_pb2 as _round_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CommandKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COMMAND_KIND_UNSPECIFIED: _ClassVar[CommandKind]
    COMMAND_KIND_ADMIT: _ClassVar[CommandKind]
    COMMAND_KIND_RELEASE: _ClassVar[CommandKind]
    COMMAND_KIND_OWNER_COMMAND: _ClassVar[CommandKind]
    COMMAND_KIND_OPEN_EPOCH: _ClassVar[CommandKind]
    COMMAND_KIND_BEGIN_TRAINING: _ClassVar[CommandKind]
    COMMAND_KIND_CLOSE_ROUND: _ClassVar[CommandKind]
    COMMAND_KIND_CLOSE_EPOCH: _ClassVar[CommandKind]
    COMMAND_KIND_EJECT_FOR_VOTES: _ClassVar[CommandKind]
    COMMAND_KIND_EJECT_FOR_COMMITMENTS: _ClassVar[CommandKind]
    COMMAND_KIND_REWIND: _ClassVar[CommandKind]
    COMMAND_KIND_ENTER: _ClassVar[CommandKind]
    COMMAND_KIND_RECORD_VERDICT: _ClassVar[CommandKind]
    COMMAND_KIND_REVOKE: _ClassVar[CommandKind]
    COMMAND_KIND_RECORD_ABSENCE: _ClassVar[CommandKind]
    COMMAND_KIND_SETTLE_ROUND: _ClassVar[CommandKind]

class MemberStatus(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MEMBER_STATUS_UNSPECIFIED: _ClassVar[MemberStatus]
    MEMBER_STATUS_ACTIVE: _ClassVar[MemberStatus]
    MEMBER_STATUS_WITHDRAWN: _ClassVar[MemberStatus]
    MEMBER_STATUS_DROPPED: _ClassVar[MemberStatus]
    MEMBER_STATUS_EJECTED: _ClassVar[MemberStatus]
COMMAND_KIND_UNSPECIFIED: CommandKind
COMMAND_KIND_ADMIT: CommandKind
COMMAND_KIND_RELEASE: CommandKind
COMMAND_KIND_OWNER_COMMAND: CommandKind
COMMAND_KIND_OPEN_EPOCH: CommandKind
COMMAND_KIND_BEGIN_TRAINING: CommandKind
COMMAND_KIND_CLOSE_ROUND: CommandKind
COMMAND_KIND_CLOSE_EPOCH: CommandKind
COMMAND_KIND_EJECT_FOR_VOTES: CommandKind
COMMAND_KIND_EJECT_FOR_COMMITMENTS: CommandKind
COMMAND_KIND_REWIND: CommandKind
COMMAND_KIND_ENTER: CommandKind
COMMAND_KIND_RECORD_VERDICT: CommandKind
COMMAND_KIND_REVOKE: CommandKind
COMMAND_KIND_RECORD_ABSENCE: CommandKind
COMMAND_KIND_SETTLE_ROUND: CommandKind
MEMBER_STATUS_UNSPECIFIED: MemberStatus
MEMBER_STATUS_ACTIVE: MemberStatus
MEMBER_STATUS_WITHDRAWN: MemberStatus
MEMBER_STATUS_DROPPED: MemberStatus
MEMBER_STATUS_EJECTED: MemberStatus

class Admit(_message.Message):
    __slots__ = ("peer", "join", "signature")
    PEER_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    join: _membership_pb2.Join
    signature: bytes
    def __init__(self, peer: _Optional[bytes] = ..., join: _Optional[_Union[_membership_pb2.Join, _Mapping]] = ..., signature: _Optional[bytes] = ...) -> None: ...

class Genesis(_message.Message):
    __slots__ = ("run_id", "time_ms", "schema_hash", "param_roots", "data_manifest", "members")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_HASH_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROOTS_FIELD_NUMBER: _ClassVar[int]
    DATA_MANIFEST_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    run_id: bytes
    time_ms: int
    schema_hash: bytes
    param_roots: _containers.RepeatedScalarFieldContainer[bytes]
    data_manifest: bytes
    members: _containers.RepeatedCompositeFieldContainer[Admit]
    def __init__(self, run_id: _Optional[bytes] = ..., time_ms: _Optional[int] = ..., schema_hash: _Optional[bytes] = ..., param_roots: _Optional[_Iterable[bytes]] = ..., data_manifest: _Optional[bytes] = ..., members: _Optional[_Iterable[_Union[Admit, _Mapping]]] = ...) -> None: ...

class Command(_message.Message):
    __slots__ = ("kind", "body")
    KIND_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    kind: CommandKind
    body: bytes
    def __init__(self, kind: _Optional[_Union[CommandKind, str]] = ..., body: _Optional[bytes] = ...) -> None: ...

class Release(_message.Message):
    __slots__ = ("peer", "withdraw", "signature")
    PEER_FIELD_NUMBER: _ClassVar[int]
    WITHDRAW_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    withdraw: _membership_pb2.Withdraw
    signature: bytes
    def __init__(self, peer: _Optional[bytes] = ..., withdraw: _Optional[_Union[_membership_pb2.Withdraw, _Mapping]] = ..., signature: _Optional[bytes] = ...) -> None: ...

class DatedSignature(_message.Message):
    __slots__ = ("peer", "time_ms", "signature")
    PEER_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    time_ms: int
    signature: bytes
    def __init__(self, peer: _Optional[bytes] = ..., time_ms: _Optional[int] = ..., signature: _Optional[bytes] = ...) -> None: ...

class RecordAbsence(_message.Message):
    __slots__ = ("peer", "reports")
    PEER_FIELD_NUMBER: _ClassVar[int]
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    reports: _containers.RepeatedCompositeFieldContainer[DatedSignature]
    def __init__(self, peer: _Optional[bytes] = ..., reports: _Optional[_Iterable[_Union[DatedSignature, _Mapping]]] = ...) -> None: ...

class OwnerCommand(_message.Message):
    __slots__ = ("order", "signature")
    ORDER_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    order: _membership_pb2.OwnerOrder
    signature: bytes
    def __init__(self, order: _Optional[_Union[_membership_pb2.OwnerOrder, _Mapping]] = ..., signature: _Optional[bytes] = ...) -> None: ...

class Revoke(_message.Message):
    __slots__ = ("peer", "revocation", "signature")
    PEER_FIELD_NUMBER: _ClassVar[int]
    REVOCATION_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    revocation: _membership_pb2.Revocation
    signature: bytes
    def __init__(self, peer: _Optional[bytes] = ..., revocation: _Optional[_Union[_membership_pb2.Revocation, _Mapping]] = ..., signature: _Optional[bytes] = ...) -> None: ...

class OpenEpoch(_message.Message):
    __slots__ = ("epoch",)
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    def __init__(self, epoch: _Optional[int] = ...) -> None: ...

class PeerSignature(_message.Message):
    __slots__ = ("peer", "signature")
    PEER_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    signature: bytes
    def __init__(self, peer: _Optional[bytes] = ..., signature: _Optional[bytes] = ...) -> None: ...

class BeginTraining(_message.Message):
    __slots__ = ("epoch", "warm", "is_deserted")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    WARM_FIELD_NUMBER: _ClassVar[int]
    IS_DESERTED_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    warm: _containers.RepeatedCompositeFieldContainer[PeerSignature]
    is_deserted: bool
    def __init__(self, epoch: _Optional[int] = ..., warm: _Optional[_Iterable[_Union[PeerSignature, _Mapping]]] = ..., is_deserted: _Optional[bool] = ...) -> None: ...

class Enter(_message.Message):
    __slots__ = ("epoch", "ready")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    ready: _containers.RepeatedCompositeFieldContainer[PeerSignature]
    def __init__(self, epoch: _Optional[int] = ..., ready: _Optional[_Iterable[_Union[PeerSignature, _Mapping]]] = ...) -> None: ...

class Contribution(_message.Message):
    __slots__ = ("slot", "blob_hash", "size_bytes", "payload_hash", "tokens_per_s", "signature", "needs_previous", "untrained")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    BLOB_HASH_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_HASH_FIELD_NUMBER: _ClassVar[int]
    TOKENS_PER_S_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    NEEDS_PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    UNTRAINED_FIELD_NUMBER: _ClassVar[int]
    slot: int
    blob_hash: bytes
    size_bytes: int
    payload_hash: bytes
    tokens_per_s: int
    signature: bytes
    needs_previous: bool
    untrained: int
    def __init__(self, slot: _Optional[int] = ..., blob_hash: _Optional[bytes] = ..., size_bytes: _Optional[int] = ..., payload_hash: _Optional[bytes] = ..., tokens_per_s: _Optional[int] = ..., signature: _Optional[bytes] = ..., needs_previous: _Optional[bool] = ..., untrained: _Optional[int] = ...) -> None: ...

class Witnessing(_message.Message):
    __slots__ = ("witness", "held", "param_round", "param_roots", "signature", "is_deserted", "wanted_size")
    WITNESS_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROUND_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROOTS_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    IS_DESERTED_FIELD_NUMBER: _ClassVar[int]
    WANTED_SIZE_FIELD_NUMBER: _ClassVar[int]
    witness: int
    held: bytes
    param_round: int
    param_roots: _containers.RepeatedScalarFieldContainer[bytes]
    signature: bytes
    is_deserted: bool
    wanted_size: _round_pb2.RoundSize
    def __init__(self, witness: _Optional[int] = ..., held: _Optional[bytes] = ..., param_round: _Optional[int] = ..., param_roots: _Optional[_Iterable[bytes]] = ..., signature: _Optional[bytes] = ..., is_deserted: _Optional[bool] = ..., wanted_size: _Optional[_Union[_round_pb2.RoundSize, _Mapping]] = ...) -> None: ...

class CloseRound(_message.Message):
    __slots__ = ("epoch", "round", "contributions", "witnessings")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTIONS_FIELD_NUMBER: _ClassVar[int]
    WITNESSINGS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    round: int
    contributions: _containers.RepeatedCompositeFieldContainer[Contribution]
    witnessings: _containers.RepeatedCompositeFieldContainer[Witnessing]
    def __init__(self, epoch: _Optional[int] = ..., round: _Optional[int] = ..., contributions: _Optional[_Iterable[_Union[Contribution, _Mapping]]] = ..., witnessings: _Optional[_Iterable[_Union[Witnessing, _Mapping]]] = ...) -> None: ...

class SumWitnessing(_message.Message):
    __slots__ = ("witness", "held", "faulty", "time_ms", "signature")
    WITNESS_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    FAULTY_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    witness: int
    held: bytes
    faulty: bytes
    time_ms: int
    signature: bytes
    def __init__(self, witness: _Optional[int] = ..., held: _Optional[bytes] = ..., faulty: _Optional[bytes] = ..., time_ms: _Optional[int] = ..., signature: _Optional[bytes] = ...) -> None: ...

class SettleRound(_message.Message):
    __slots__ = ("epoch", "round", "sums", "witnessings")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    WITNESSINGS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    round: int
    sums: _containers.RepeatedCompositeFieldContainer[_round_pb2.ShardSum]
    witnessings: _containers.RepeatedCompositeFieldContainer[SumWitnessing]
    def __init__(self, epoch: _Optional[int] = ..., round: _Optional[int] = ..., sums: _Optional[_Iterable[_Union[_round_pb2.ShardSum, _Mapping]]] = ..., witnessings: _Optional[_Iterable[_Union[SumWitnessing, _Mapping]]] = ...) -> None: ...

class CloseEpoch(_message.Message):
    __slots__ = ("epoch", "param_roots", "signatures", "is_recounted", "is_deserted")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROOTS_FIELD_NUMBER: _ClassVar[int]
    SIGNATURES_FIELD_NUMBER: _ClassVar[int]
    IS_RECOUNTED_FIELD_NUMBER: _ClassVar[int]
    IS_DESERTED_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    param_roots: _containers.RepeatedScalarFieldContainer[bytes]
    signatures: _containers.RepeatedCompositeFieldContainer[PeerSignature]
    is_recounted: bool
    is_deserted: bool
    def __init__(self, epoch: _Optional[int] = ..., param_roots: _Optional[_Iterable[bytes]] = ..., signatures: _Optional[_Iterable[_Union[PeerSignature, _Mapping]]] = ..., is_recounted: _Optional[bool] = ..., is_deserted: _Optional[bool] = ...) -> None: ...

class EjectForVotes(_message.Message):
    __slots__ = ("peer", "first", "first_signature", "second", "second_signature")
    PEER_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    FIRST_SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    SECOND_FIELD_NUMBER: _ClassVar[int]
    SECOND_SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    first: _consensus_pb2.Vote
    first_signature: bytes
    second: _consensus_pb2.Vote
    second_signature: bytes
    def __init__(self, peer: _Optional[bytes] = ..., first: _Optional[_Union[_consensus_pb2.Vote, _Mapping]] = ..., first_signature: _Optional[bytes] = ..., second: _Optional[_Union[_consensus_pb2.Vote, _Mapping]] = ..., second_signature: _Optional[bytes] = ...) -> None: ...

class EjectForCommitments(_message.Message):
    __slots__ = ("peer", "first", "first_signature", "second", "second_signature")
    PEER_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    FIRST_SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    SECOND_FIELD_NUMBER: _ClassVar[int]
    SECOND_SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    first: _round_pb2.Commitment
    first_signature: bytes
    second: _round_pb2.Commitment
    second_signature: bytes
    def __init__(self, peer: _Optional[bytes] = ..., first: _Optional[_Union[_round_pb2.Commitment, _Mapping]] = ..., first_signature: _Optional[bytes] = ..., second: _Optional[_Union[_round_pb2.Commitment, _Mapping]] = ..., second_signature: _Optional[bytes] = ...) -> None: ...

class Rewind(_message.Message):
    __slots__ = ("epoch", "lacking")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LACKING_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    lacking: _containers.RepeatedCompositeFieldContainer[PeerSignature]
    def __init__(self, epoch: _Optional[int] = ..., lacking: _Optional[_Iterable[_Union[PeerSignature, _Mapping]]] = ...) -> None: ...

class RecordVerdict(_message.Message):
    __slots__ = ("auditor", "verdict", "signature")
    AUDITOR_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    auditor: bytes
    verdict: _round_pb2.Verdict
    signature: bytes
    def __init__(self, auditor: _Optional[bytes] = ..., verdict: _Optional[_Union[_round_pb2.Verdict, _Mapping]] = ..., signature: _Optional[bytes] = ...) -> None: ...

class Applicant(_message.Message):
    __slots__ = ("peer", "join")
    PEER_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    join: _membership_pb2.Join
    def __init__(self, peer: _Optional[bytes] = ..., join: _Optional[_Union[_membership_pb2.Join, _Mapping]] = ...) -> None: ...

class Member(_message.Message):
    __slots__ = ("peer", "join", "status", "missed_rounds", "silent_rounds", "was_skipped", "tokens_per_s", "has_voting_rights", "strikes", "entered_round")
    PEER_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    MISSED_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    SILENT_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    WAS_SKIPPED_FIELD_NUMBER: _ClassVar[int]
    TOKENS_PER_S_FIELD_NUMBER: _ClassVar[int]
    HAS_VOTING_RIGHTS_FIELD_NUMBER: _ClassVar[int]
    STRIKES_FIELD_NUMBER: _ClassVar[int]
    ENTERED_ROUND_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    join: _membership_pb2.Join
    status: MemberStatus
    missed_rounds: int
    silent_rounds: int
    was_skipped: bool
    tokens_per_s: int
    has_voting_rights: bool
    strikes: int
    entered_round: int
    def __init__(self, peer: _Optional[bytes] = ..., join: _Optional[_Union[_membership_pb2.Join, _Mapping]] = ..., status: _Optional[_Union[MemberStatus, str]] = ..., missed_rounds: _Optional[int] = ..., silent_rounds: _Optional[int] = ..., was_skipped: _Optional[bool] = ..., tokens_per_s: _Optional[int] = ..., has_voting_rights: _Optional[bool] = ..., strikes: _Optional[int] = ..., entered_round: _Optional[int] = ...) -> None: ...

class PassedAudit(_message.Message):
    __slots__ = ("round", "auditor")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    AUDITOR_FIELD_NUMBER: _ClassVar[int]
    round: int
    auditor: bytes
    def __init__(self, round: _Optional[int] = ..., auditor: _Optional[bytes] = ...) -> None: ...

class Account(_message.Message):
    __slots__ = ("peer", "nonce", "points", "epoch_points", "is_banned", "failed_round", "next_accusation_round", "pardon_height", "pardon_round", "has_passed_audits", "passes", "passed_rounds", "first_round", "lowest_tier", "samples_since", "suspect_round", "widest_percent", "vesting", "name")
    PEER_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    POINTS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_POINTS_FIELD_NUMBER: _ClassVar[int]
    IS_BANNED_FIELD_NUMBER: _ClassVar[int]
    FAILED_ROUND_FIELD_NUMBER: _ClassVar[int]
    NEXT_ACCUSATION_ROUND_FIELD_NUMBER: _ClassVar[int]
    PARDON_HEIGHT_FIELD_NUMBER: _ClassVar[int]
    PARDON_ROUND_FIELD_NUMBER: _ClassVar[int]
    HAS_PASSED_AUDITS_FIELD_NUMBER: _ClassVar[int]
    PASSES_FIELD_NUMBER: _ClassVar[int]
    PASSED_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    FIRST_ROUND_FIELD_NUMBER: _ClassVar[int]
    LOWEST_TIER_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_SINCE_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_ROUND_FIELD_NUMBER: _ClassVar[int]
    WIDEST_PERCENT_FIELD_NUMBER: _ClassVar[int]
    VESTING_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    peer: bytes
    nonce: int
    points: int
    epoch_points: int
    is_banned: bool
    failed_round: int
    next_accusation_round: int
    pardon_height: int
    pardon_round: int
    has_passed_audits: bool
    passes: _containers.RepeatedCompositeFieldContainer[PassedAudit]
    passed_rounds: _containers.RepeatedScalarFieldContainer[int]
    first_round: int
    lowest_tier: int
    samples_since: _containers.RepeatedScalarFieldContainer[int]
    suspect_round: int
    widest_percent: int
    vesting: _containers.RepeatedScalarFieldContainer[int]
    name: str
    def __init__(self, peer: _Optional[bytes] = ..., nonce: _Optional[int] = ..., points: _Optional[int] = ..., epoch_points: _Optional[int] = ..., is_banned: _Optional[bool] = ..., failed_round: _Optional[int] = ..., next_accusation_round: _Optional[int] = ..., pardon_height: _Optional[int] = ..., pardon_round: _Optional[int] = ..., has_passed_audits: _Optional[bool] = ..., passes: _Optional[_Iterable[_Union[PassedAudit, _Mapping]]] = ..., passed_rounds: _Optional[_Iterable[int]] = ..., first_round: _Optional[int] = ..., lowest_tier: _Optional[int] = ..., samples_since: _Optional[_Iterable[int]] = ..., suspect_round: _Optional[int] = ..., widest_percent: _Optional[int] = ..., vesting: _Optional[_Iterable[int]] = ..., name: _Optional[str] = ...) -> None: ...

class InvitationRecord(_message.Message):
    __slots__ = ("id", "expires_ms", "admitted", "is_revoked")
    ID_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    ADMITTED_FIELD_NUMBER: _ClassVar[int]
    IS_REVOKED_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    expires_ms: int
    admitted: _containers.RepeatedScalarFieldContainer[bytes]
    is_revoked: bool
    def __init__(self, id: _Optional[bytes] = ..., expires_ms: _Optional[int] = ..., admitted: _Optional[_Iterable[bytes]] = ..., is_revoked: _Optional[bool] = ...) -> None: ...

class Slot(_message.Message):
    __slots__ = ("batch", "trainer", "tier", "teacher", "is_spare", "helper")
    BATCH_FIELD_NUMBER: _ClassVar[int]
    TRAINER_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    TEACHER_FIELD_NUMBER: _ClassVar[int]
    IS_SPARE_FIELD_NUMBER: _ClassVar[int]
    HELPER_FIELD_NUMBER: _ClassVar[int]
    batch: _common_pb2.BatchInterval
    trainer: bytes
    tier: int
    teacher: bytes
    is_spare: bool
    helper: _common_pb2.Helper
    def __init__(self, batch: _Optional[_Union[_common_pb2.BatchInterval, _Mapping]] = ..., trainer: _Optional[bytes] = ..., tier: _Optional[int] = ..., teacher: _Optional[bytes] = ..., is_spare: _Optional[bool] = ..., helper: _Optional[_Union[_common_pb2.Helper, _Mapping]] = ...) -> None: ...

class Group(_message.Message):
    __slots__ = ("seats",)
    SEATS_FIELD_NUMBER: _ClassVar[int]
    seats: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, seats: _Optional[_Iterable[bytes]] = ...) -> None: ...

class OpenRound(_message.Message):
    __slots__ = ("round", "seed", "learning_rate_bits", "local_steps", "bits", "slots", "committee", "fault_bound", "planned_ms", "samples", "groups", "has_distillation_ended", "lookahead", "surplus_steps")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    SEED_FIELD_NUMBER: _ClassVar[int]
    LEARNING_RATE_BITS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    BITS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    COMMITTEE_FIELD_NUMBER: _ClassVar[int]
    FAULT_BOUND_FIELD_NUMBER: _ClassVar[int]
    PLANNED_MS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    HAS_DISTILLATION_ENDED_FIELD_NUMBER: _ClassVar[int]
    LOOKAHEAD_FIELD_NUMBER: _ClassVar[int]
    SURPLUS_STEPS_FIELD_NUMBER: _ClassVar[int]
    round: int
    seed: bytes
    learning_rate_bits: int
    local_steps: int
    bits: float
    slots: _containers.RepeatedCompositeFieldContainer[Slot]
    committee: _containers.RepeatedScalarFieldContainer[bytes]
    fault_bound: int
    planned_ms: int
    samples: int
    groups: _containers.RepeatedCompositeFieldContainer[Group]
    has_distillation_ended: bool
    lookahead: Lookahead
    surplus_steps: int
    def __init__(self, round: _Optional[int] = ..., seed: _Optional[bytes] = ..., learning_rate_bits: _Optional[int] = ..., local_steps: _Optional[int] = ..., bits: _Optional[float] = ..., slots: _Optional[_Iterable[_Union[Slot, _Mapping]]] = ..., committee: _Optional[_Iterable[bytes]] = ..., fault_bound: _Optional[int] = ..., planned_ms: _Optional[int] = ..., samples: _Optional[int] = ..., groups: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., has_distillation_ended: _Optional[bool] = ..., lookahead: _Optional[_Union[Lookahead, _Mapping]] = ..., surplus_steps: _Optional[int] = ...) -> None: ...

class Lookahead(_message.Message):
    __slots__ = ("momentum_permille", "trainers", "samples")
    MOMENTUM_PERMILLE_FIELD_NUMBER: _ClassVar[int]
    TRAINERS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    momentum_permille: int
    trainers: int
    samples: int
    def __init__(self, momentum_permille: _Optional[int] = ..., trainers: _Optional[int] = ..., samples: _Optional[int] = ...) -> None: ...

class ClosedRound(_message.Message):
    __slots__ = ("round", "learning_rate_bits", "local_steps", "bits", "accepted", "copies", "groups", "sums", "momentum_permille", "step_permille", "lookahead", "surplus_steps")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    LEARNING_RATE_BITS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    BITS_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    MOMENTUM_PERMILLE_FIELD_NUMBER: _ClassVar[int]
    STEP_PERMILLE_FIELD_NUMBER: _ClassVar[int]
    LOOKAHEAD_FIELD_NUMBER: _ClassVar[int]
    SURPLUS_STEPS_FIELD_NUMBER: _ClassVar[int]
    round: int
    learning_rate_bits: int
    local_steps: int
    bits: float
    accepted: _containers.RepeatedCompositeFieldContainer[_round_pb2.AttestedBlob]
    copies: _containers.RepeatedCompositeFieldContainer[_round_pb2.AttestedBlob]
    groups: _containers.RepeatedCompositeFieldContainer[Group]
    sums: _containers.RepeatedCompositeFieldContainer[_round_pb2.ShardSum]
    momentum_permille: int
    step_permille: int
    lookahead: Lookahead
    surplus_steps: int
    def __init__(self, round: _Optional[int] = ..., learning_rate_bits: _Optional[int] = ..., local_steps: _Optional[int] = ..., bits: _Optional[float] = ..., accepted: _Optional[_Iterable[_Union[_round_pb2.AttestedBlob, _Mapping]]] = ..., copies: _Optional[_Iterable[_Union[_round_pb2.AttestedBlob, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., sums: _Optional[_Iterable[_Union[_round_pb2.ShardSum, _Mapping]]] = ..., momentum_permille: _Optional[int] = ..., step_permille: _Optional[int] = ..., lookahead: _Optional[_Union[Lookahead, _Mapping]] = ..., surplus_steps: _Optional[int] = ...) -> None: ...

class SealedRound(_message.Message):
    __slots__ = ("closed", "patience_ms", "deadline_ms", "wanted_size")
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    PATIENCE_MS_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_MS_FIELD_NUMBER: _ClassVar[int]
    WANTED_SIZE_FIELD_NUMBER: _ClassVar[int]
    closed: ClosedRound
    patience_ms: int
    deadline_ms: int
    wanted_size: _round_pb2.RoundSize
    def __init__(self, closed: _Optional[_Union[ClosedRound, _Mapping]] = ..., patience_ms: _Optional[int] = ..., deadline_ms: _Optional[int] = ..., wanted_size: _Optional[_Union[_round_pb2.RoundSize, _Mapping]] = ...) -> None: ...

class Accusation(_message.Message):
    __slots__ = ("verdict", "signers")
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    SIGNERS_FIELD_NUMBER: _ClassVar[int]
    verdict: _round_pb2.Verdict
    signers: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, verdict: _Optional[_Union[_round_pb2.Verdict, _Mapping]] = ..., signers: _Optional[_Iterable[bytes]] = ...) -> None: ...

class RewindPoint(_message.Message):
    __slots__ = ("round", "trained_samples", "data_index", "returned_batches", "param_roots")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    TRAINED_SAMPLES_FIELD_NUMBER: _ClassVar[int]
    DATA_INDEX_FIELD_NUMBER: _ClassVar[int]
    RETURNED_BATCHES_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROOTS_FIELD_NUMBER: _ClassVar[int]
    round: int
    trained_samples: int
    data_index: int
    returned_batches: _containers.RepeatedCompositeFieldContainer[_common_pb2.BatchInterval]
    param_roots: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, round: _Optional[int] = ..., trained_samples: _Optional[int] = ..., data_index: _Optional[int] = ..., returned_batches: _Optional[_Iterable[_Union[_common_pb2.BatchInterval, _Mapping]]] = ..., param_roots: _Optional[_Iterable[bytes]] = ...) -> None: ...

class RewindRound(_message.Message):
    __slots__ = ("round", "to_round")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    TO_ROUND_FIELD_NUMBER: _ClassVar[int]
    round: int
    to_round: int
    def __init__(self, round: _Optional[int] = ..., to_round: _Optional[int] = ...) -> None: ...

class UnconfirmedRoot(_message.Message):
    __slots__ = ("place", "param_round", "signers")
    PLACE_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROUND_FIELD_NUMBER: _ClassVar[int]
    SIGNERS_FIELD_NUMBER: _ClassVar[int]
    place: int
    param_round: int
    signers: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, place: _Optional[int] = ..., param_round: _Optional[int] = ..., signers: _Optional[_Iterable[bytes]] = ...) -> None: ...

class StateRecord(_message.Message):
    __slots__ = ("run_id", "schema_hash", "height", "block_hash", "time_ms", "seed", "phase", "phase_since_ms", "enough_since_ms", "epoch", "epoch_since_ms", "is_ending", "is_pause_pending", "owner_nonce", "members", "applicants", "entrants", "accounts", "next_round", "data_index", "open_rounds", "closed_rounds", "head_since_ms", "planned_ms", "param_round", "param_roots", "closing_committee", "points_issued", "points_forfeited", "genesis", "accusations", "invitations", "trained_samples", "returned_batches", "amendments", "payouts", "sealed", "sizing", "rewind_points", "rewinds", "rewind_target", "full_holders", "full_tier", "has_distillation_ended", "invitees", "unconfirmed", "seating")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_HASH_FIELD_NUMBER: _ClassVar[int]
    HEIGHT_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASH_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    SEED_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    PHASE_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    ENOUGH_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    EPOCH_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    IS_ENDING_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSE_PENDING_FIELD_NUMBER: _ClassVar[int]
    OWNER_NONCE_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    APPLICANTS_FIELD_NUMBER: _ClassVar[int]
    ENTRANTS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_ROUND_FIELD_NUMBER: _ClassVar[int]
    DATA_INDEX_FIELD_NUMBER: _ClassVar[int]
    OPEN_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    CLOSED_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    HEAD_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    PLANNED_MS_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROUND_FIELD_NUMBER: _ClassVar[int]
    PARAM_ROOTS_FIELD_NUMBER: _ClassVar[int]
    CLOSING_COMMITTEE_FIELD_NUMBER: _ClassVar[int]
    POINTS_ISSUED_FIELD_NUMBER: _ClassVar[int]
    POINTS_FORFEITED_FIELD_NUMBER: _ClassVar[int]
    GENESIS_FIELD_NUMBER: _ClassVar[int]
    ACCUSATIONS_FIELD_NUMBER: _ClassVar[int]
    INVITATIONS_FIELD_NUMBER: _ClassVar[int]
    TRAINED_SAMPLES_FIELD_NUMBER: _ClassVar[int]
    RETURNED_BATCHES_FIELD_NUMBER: _ClassVar[int]
    AMENDMENTS_FIELD_NUMBER: _ClassVar[int]
    PAYOUTS_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    SIZING_FIELD_NUMBER: _ClassVar[int]
    REWIND_POINTS_FIELD_NUMBER: _ClassVar[int]
    REWINDS_FIELD_NUMBER: _ClassVar[int]
    REWIND_TARGET_FIELD_NUMBER: _ClassVar[int]
    FULL_HOLDERS_FIELD_NUMBER: _ClassVar[int]
    FULL_TIER_FIELD_NUMBER: _ClassVar[int]
    HAS_DISTILLATION_ENDED_FIELD_NUMBER: _ClassVar[int]
    INVITEES_FIELD_NUMBER: _ClassVar[int]
    UNCONFIRMED_FIELD_NUMBER: _ClassVar[int]
    SEATING_FIELD_NUMBER: _ClassVar[int]
    run_id: bytes
    schema_hash: bytes
    height: int
    block_hash: bytes
    time_ms: int
    seed: bytes
    phase: _membership_pb2.Phase
    phase_since_ms: int
    enough_since_ms: int
    epoch: int
    epoch_since_ms: int
    is_ending: bool
    is_pause_pending: bool
    owner_nonce: int
    members: _containers.RepeatedCompositeFieldContainer[Member]
    applicants: _containers.RepeatedCompositeFieldContainer[Applicant]
    entrants: _containers.RepeatedCompositeFieldContainer[Applicant]
    accounts: _containers.RepeatedCompositeFieldContainer[Account]
    next_round: int
    data_index: int
    open_rounds: _containers.RepeatedCompositeFieldContainer[OpenRound]
    closed_rounds: _containers.RepeatedCompositeFieldContainer[ClosedRound]
    head_since_ms: int
    planned_ms: int
    param_round: int
    param_roots: _containers.RepeatedScalarFieldContainer[bytes]
    closing_committee: _containers.RepeatedScalarFieldContainer[bytes]
    points_issued: int
    points_forfeited: int
    genesis: bytes
    accusations: _containers.RepeatedCompositeFieldContainer[Accusation]
    invitations: _containers.RepeatedCompositeFieldContainer[InvitationRecord]
    trained_samples: int
    returned_batches: _containers.RepeatedCompositeFieldContainer[_common_pb2.BatchInterval]
    amendments: _containers.RepeatedCompositeFieldContainer[_membership_pb2.Amendment]
    payouts: _containers.RepeatedCompositeFieldContainer[_membership_pb2.Payout]
    sealed: SealedRound
    sizing: _round_pb2.RoundSize
    rewind_points: _containers.RepeatedCompositeFieldContainer[RewindPoint]
    rewinds: _containers.RepeatedCompositeFieldContainer[RewindRound]
    rewind_target: int
    full_holders: _containers.RepeatedScalarFieldContainer[bytes]
    full_tier: int
    has_distillation_ended: bool
    invitees: _containers.RepeatedScalarFieldContainer[bytes]
    unconfirmed: _containers.RepeatedCompositeFieldContainer[UnconfirmedRoot]
    seating: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, run_id: _Optional[bytes] = ..., schema_hash: _Optional[bytes] = ..., height: _Optional[int] = ..., block_hash: _Optional[bytes] = ..., time_ms: _Optional[int] = ..., seed: _Optional[bytes] = ..., phase: _Optional[_Union[_membership_pb2.Phase, str]] = ..., phase_since_ms: _Optional[int] = ..., enough_since_ms: _Optional[int] = ..., epoch: _Optional[int] = ..., epoch_since_ms: _Optional[int] = ..., is_ending: _Optional[bool] = ..., is_pause_pending: _Optional[bool] = ..., owner_nonce: _Optional[int] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., applicants: _Optional[_Iterable[_Union[Applicant, _Mapping]]] = ..., entrants: _Optional[_Iterable[_Union[Applicant, _Mapping]]] = ..., accounts: _Optional[_Iterable[_Union[Account, _Mapping]]] = ..., next_round: _Optional[int] = ..., data_index: _Optional[int] = ..., open_rounds: _Optional[_Iterable[_Union[OpenRound, _Mapping]]] = ..., closed_rounds: _Optional[_Iterable[_Union[ClosedRound, _Mapping]]] = ..., head_since_ms: _Optional[int] = ..., planned_ms: _Optional[int] = ..., param_round: _Optional[int] = ..., param_roots: _Optional[_Iterable[bytes]] = ..., closing_committee: _Optional[_Iterable[bytes]] = ..., points_issued: _Optional[int] = ..., points_forfeited: _Optional[int] = ..., genesis: _Optional[bytes] = ..., accusations: _Optional[_Iterable[_Union[Accusation, _Mapping]]] = ..., invitations: _Optional[_Iterable[_Union[InvitationRecord, _Mapping]]] = ..., trained_samples: _Optional[int] = ..., returned_batches: _Optional[_Iterable[_Union[_common_pb2.BatchInterval, _Mapping]]] = ..., amendments: _Optional[_Iterable[_Union[_membership_pb2.Amendment, _Mapping]]] = ..., payouts: _Optional[_Iterable[_Union[_membership_pb2.Payout, _Mapping]]] = ..., sealed: _Optional[_Union[SealedRound, _Mapping]] = ..., sizing: _Optional[_Union[_round_pb2.RoundSize, _Mapping]] = ..., rewind_points: _Optional[_Iterable[_Union[RewindPoint, _Mapping]]] = ..., rewinds: _Optional[_Iterable[_Union[RewindRound, _Mapping]]] = ..., rewind_target: _Optional[int] = ..., full_holders: _Optional[_Iterable[bytes]] = ..., full_tier: _Optional[int] = ..., has_distillation_ended: _Optional[bool] = ..., invitees: _Optional[_Iterable[bytes]] = ..., unconfirmed: _Optional[_Iterable[_Union[UnconfirmedRoot, _Mapping]]] = ..., seating: _Optional[_Iterable[bytes]] = ...) -> None: ...
