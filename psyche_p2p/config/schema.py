"""What a run can be told: one section a class, one docstring a key, the default beside it.

Times are in seconds, sizes in bytes, fractions between 0 and 1. Everything here is agreed by all
peers and hashed into the run id; what concerns one machine alone (its device, its folders) is given
on the command line instead. Rules between keys are in `rules.py`.
"""

from __future__ import annotations

from typing import Annotated, Literal
from urllib.parse import urlsplit

from pydantic import AfterValidator, BaseModel, ConfigDict, Field
from pydantic_core import PydanticCustomError

from psyche_p2p.ids import MAX_TIER, PeerId, public_key_from_peer_id
from psyche_p2p.text import is_printable
from psyche_p2p.version import MAX_PROTOCOL_VERSION, PROTOCOL_VERSION

MAX_INTEGER = 2**53 - 1
MAX_BLOB_BYTES = 1 << 40
CUSTOM_PREFIX = "custom.layers."
"""Begins the name of every tensor of a user-defined model."""


def _require_peer_id(value: str) -> str:
    try:
        public_key_from_peer_id(PeerId(value))
    except ValueError as error:
        raise PydanticCustomError("peer_id", "must be a peer id (12D3KooW...)") from error
    return value


def _require_file_pattern(value: str) -> str:
    if value.startswith("/") or ".." in value.split("/") or not is_printable(value):
        raise PydanticCustomError("file_pattern", "must be a relative path or pattern without '..'")
    return value


def _require_mirror(value: str) -> str:
    """The path is joined with file names as it is, so it may hold nothing that ends a path."""
    try:
        parts = urlsplit(value)
        is_usable = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_usable = False
    if not is_usable or "@" in parts.netloc or parts.query or parts.fragment:
        raise PydanticCustomError("mirror", "must be the http:// or https:// address of a folder")
    if not value.isascii() or not value.isprintable() or " " in value:
        raise PydanticCustomError("mirror", "must be ASCII, with anything else percent-encoded")
    return value


def _require_printable(value: str) -> str:
    if not is_printable(value):
        raise PydanticCustomError("printable", "must be one line of printable text")
    return value


Count = Annotated[int, Field(ge=0, le=MAX_INTEGER)]
Positive = Annotated[int, Field(ge=1, le=MAX_INTEGER)]
Fraction = Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)]
PositiveFloat = Annotated[float, Field(gt=0, le=1e18, allow_inf_nan=False)]
NonNegativeFloat = Annotated[float, Field(ge=0, le=1e18, allow_inf_nan=False)]
Decay = Annotated[float, Field(ge=0, lt=1, allow_inf_nan=False)]
Seconds = Annotated[float, Field(gt=0, le=10 * 365 * 86400, allow_inf_nan=False)]
PeerIdText = Annotated[str, AfterValidator(_require_peer_id)]
PeerIds = Annotated[tuple[PeerIdText, ...], Field(strict=False, max_length=256)]
FilePattern = Annotated[
    str, Field(min_length=1, max_length=512), AfterValidator(_require_file_pattern)
]
MirrorAddress = Annotated[str, Field(max_length=512), AfterValidator(_require_mirror)]
Name = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9._-]{0,63}$")]
RootText = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
TensorLine = Annotated[str, Field(pattern=r"^[A-Za-z0-9_.*]{1,256}( [1-9][0-9]{0,11}){1,8}$")]
_TOKENIZER_FILE = (
    r"(generation_config|tokenizer|tokenizer_config|special_tokens_map|added_tokens|vocab)\.json"
    r"|tokenizer\.model|merges\.txt|chat_template\.jinja"
)
FileLine = Annotated[str, Field(pattern=rf"^({_TOKENIZER_FILE}) [1-9][0-9]{{0,8}} [0-9a-f]{{64}}$")]
"""No other name: joiners write these files, whoever made the run."""
_BASE_FILE = r"config\.json|model[A-Za-z0-9.-]{0,64}\.safetensors"
BaseFileLine = Annotated[str, Field(pattern=rf"^({_BASE_FILE}) [1-9][0-9]{{0,15}} [0-9a-f]{{64}}$")]


class Section(BaseModel):
    """What every section shares: unknown keys are errors, no value is guessed, none changes."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


class RunSection(Section):
    """What the run is called, who owns it, and how long it lasts."""

    # A factory, so that a written run file does not mark the key as a default that can be left out.
    protocol_version: Annotated[int, Field(ge=1, le=MAX_PROTOCOL_VERSION)] = Field(
        default_factory=lambda: PROTOCOL_VERSION
    )
    """The protocol version that every peer must speak. Without this key a file is a template: it
    takes the version of the software that reads it, and so has another run id in each version."""
    name: Name
    """What people call the run: lower-case letters, digits, dots, dashes and underscores."""
    description: Annotated[str, Field(max_length=500), AfterValidator(_require_printable)] = ""
    """A sentence for people who look the run up."""
    seed: Count = 0
    """The seed of the first parameters and of the first block."""
    total_rounds: Positive
    """The run is finished after this many rounds."""
    owner: PeerIdText | Literal[""] = ""
    """The key that signs the genesis and invitations, and can pause the run; empty for none."""


class ResumeConfig(Section):
    """Where a run begins that continues an earlier one. A new model begins with the defaults."""

    param_root: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """The root of the full model's first parameters; empty: they are drawn from run.seed."""
    tier_roots: Annotated[tuple[RootText, ...], Field(strict=False, max_length=MAX_TIER)] = ()
    """Those of the smaller tiers, the smallest first: so the run can begin among peers of which one
    has the parameters."""
    round: Count = 0
    """The number of the first round: how many rounds those parameters have had."""
    sample: Count = 0
    """The first sample of the data that those parameters have not been trained on."""


class MembersConfig(Section):
    """Who takes part, and when there are enough."""

    init_min_members: Annotated[int, Field(ge=1, le=256)] = 1
    """The run begins only with at least this many ready members."""
    min_members: Annotated[int, Field(ge=1, le=256)] = 1
    """An epoch with fewer members left than this is closed, and no later one opens with fewer."""
    max_members: Annotated[int, Field(ge=1, le=256)] = 256
    """An epoch takes at most this many members; the others wait for the next."""
    waiting_for_members_extra_s: Seconds = 3.0
    """How long to wait for more members once there are enough."""
    max_missed_rounds: Annotated[int, Field(ge=1, le=1000)] = 2
    """A member that misses this many of its rounds in a row is dropped."""
    open: bool = False
    """Admit any key, on probation. Otherwise a key needs an invitation or a place in `allow`."""
    allowlist: PeerIds = ()
    """These peers are members without an invitation; they vote from their first epoch on."""
    denylist: PeerIds = ()
    """These peers may not join."""


class RoundsConfig(Section):
    """How an epoch and its rounds proceed, and how much each round trains on."""

    pipeline_depth: Annotated[int, Field(ge=0, le=1)] = 1
    """0: a round's update is applied before the next trains; 1: while the next trains."""
    epoch_s: Seconds = 3600.0
    """An epoch ends after this long, so that newcomers can enter."""
    warmup_s: Seconds = 60.0
    """How long members may take to load the model before an epoch begins."""
    cooldown_s: Seconds = 10.0
    """How long an epoch's end leaves for checkpoints."""
    max_round_train_s: Seconds = 300.0
    """A round closes at this age at the latest, with whatever has been witnessed."""
    global_batch_size_start: Positive = 32
    """Samples in a round at the start of the run."""
    global_batch_size_end: Positive = 32
    """Samples in a round once the batch size has grown."""
    global_batch_size_warmup_tokens: Count = 0
    """Over how many tokens the batch size grows from start to end."""
    equal_batches: bool = False
    """True: every trainer gets the same number of samples; false: by measured throughput."""


class CommitteeConfig(Section):
    """Who witnesses contributions and votes on blocks."""

    witness_nodes: Annotated[int, Field(ge=0, le=32)] = 0
    """The size of the committee; 0 means every member, up to 32."""
    authorities: PeerIds = ()
    """If not empty, these peers are the committee, always."""
    audit_fraction: Annotated[float, Field(ge=0.0, le=1.0)] = 0.06
    """How much of trainers' time goes into doing others' work again, to find out who lies."""


class PretrainedConfig(Section):
    """What `run create --from` notes of a model that was trained elsewhere; empty for others."""

    name: Annotated[str, Field(pattern=r"^([A-Za-z0-9][A-Za-z0-9._-]{0,95}(/|$)){0,2}$")] = ""
    """Its name on the Hugging Face hub; empty if it came from a folder."""
    config: Annotated[str, Field(max_length=1 << 16), AfterValidator(_require_printable)] = ""
    """The allowlisted keys of its config.json (`families.py`), which checkpoints get, too."""
    tensors: Annotated[tuple[TensorLine, ...], Field(strict=False, max_length=1024)] = ()
    """Name and shape of every parameter; `*` is each layer's number. Empty for our own decoder."""
    files: Annotated[tuple[FileLine, ...], Field(strict=False, max_length=64)] = ()
    """Name, size and BLAKE3 of its tokenizer's files, which every checkpoint gets, too."""


class LoRAConfig(Section):
    """Small matrices that a run trains beside a model's own, which stay as they are (LoRA)."""

    rank: Annotated[int, Field(ge=0, le=1024)] = 0
    """How many rows and columns they have; 0: the run trains the model itself."""
    alpha: PositiveFloat = 16.0
    """They count alpha / rank times."""
    files: Annotated[tuple[BaseFileLine, ...], Field(strict=False, max_length=1024)] = ()
    """Name, size and BLAKE3 of the model's own files, which every trainer has to have."""


class ModelConfig(Section):
    """The transformer at tier 0, and how far it may be sliced."""

    architecture: Literal["llama", "nanogpt", "transformers", "custom"] = "llama"
    """Which decoder; `transformers`: the class of that library that model.pretrained names; `custom`:
    a module of somebody's own program, with which all its trainers are started."""
    vocab_size: Annotated[int, Field(ge=2, le=1 << 24)]
    """How many token ids the embedding has."""
    hidden_size: Annotated[int, Field(ge=8, le=1 << 20)]
    """The width of the residual stream."""
    intermediate_size: Annotated[int, Field(ge=8, le=1 << 22)]
    """The FFN width at tier 0 (tier t uses the first `intermediate_size >> t` units)."""
    num_experts: Annotated[int, Field(ge=0, le=256)] = 0
    """Experts in each FFN, all of its width, beside one that every token uses; 0: a plain FFN."""
    experts_per_token: Annotated[int, Field(ge=1, le=256)] = 2
    """How many of the experts a token uses."""
    num_layers: Annotated[int, Field(ge=1, le=1024)]
    """How many decoder blocks."""
    num_attention_heads: Annotated[int, Field(ge=1, le=1024)]
    """How many query heads."""
    num_key_value_heads: Annotated[int, Field(ge=1, le=1024)]
    """How many key and value heads; equal to the query heads for plain attention."""
    max_seq_len: Annotated[int, Field(ge=2, le=1 << 20)]
    """The longest sequence the positions are made for."""
    max_tier: Annotated[int, Field(ge=0, le=MAX_TIER)] = 0
    """The smallest slice any peer may train."""
    activation: Literal["silu", "relu_squared"] = "silu"
    """The FFN's non-linearity."""
    bias: bool = False
    """Biases in the linear layers (nanogpt only; refused together with tiers above 0)."""
    tie_word_embeddings: bool = False
    """Whether the output layer is the embedding itself."""
    rope_theta: PositiveFloat = 10000.0
    """The base of the rotary positions."""
    rms_norm_eps: Annotated[float, Field(gt=0, le=0.1, allow_inf_nan=False)] = 1e-5
    """The epsilon inside the norms."""
    init_std: Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)] = 0.02
    """The standard deviation of the first weights."""
    pretrained: PretrainedConfig = PretrainedConfig()
    """Where the model comes from, if this run does not begin with a new one."""
    lora: LoRAConfig = LoRAConfig()
    """What is trained in place of the model, as `run create --lora-rank` writes it."""


class DataPlace(Section):
    """Where one corpus comes from. Peers must agree on every byte of it."""

    files: Annotated[tuple[FilePattern, ...], Field(strict=False, max_length=4096)] = ()
    """For `tokens` and `parquet`: file patterns below the folder each peer gives as --data-dir."""
    mirrors: Annotated[tuple[MirrorAddress, ...], Field(strict=False, max_length=64)] = ()
    """For `http`: addresses of folders that psyche-peer data prepare made, all with one content."""
    manifest: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """The BLAKE3 of the data manifest all peers must reproduce. Required for all files."""
    size_bytes: Count = 0
    """The total size of the manifest's files, which bounds a download. `run create` sets both."""
    token_bytes: Literal[2, 4] = 2
    """For `tokens` and `http`: the width of a token id on disk, little-endian."""


class DataPartConfig(DataPlace):
    """One corpus of a mixture."""

    name: Name
    """What the corpus is called in the manifest, and its download directory for `http`."""
    weight: Annotated[int, Field(ge=1, le=1000)]
    """So many of every sum-of-all-weights samples come from here."""
    provider: Literal["builtin", "tokens", "parquet", "http"]
    """As data.provider."""


class DataConfig(DataPlace):
    """What the run trains on."""

    provider: Literal["builtin", "tokens", "parquet", "http", "mixture", "custom"] = "builtin"
    """`builtin`: the source of Python's standard library, which every machine has; `tokens`: local
    files of token ids; `parquet`: local files of preprocessed rows; `http`: token files fetched as
    needed; `mixture`: `parts`; `custom`: what a model's own program reads."""
    parts: Annotated[tuple[DataPartConfig, ...], Field(strict=False, max_length=64)] = ()
    """For `mixture`: the corpora and how much of each."""
    sequence_length: Annotated[int, Field(ge=1, le=1 << 20)]
    """Tokens in one sample."""
    bos_token_id: Count = 0
    """What a sample of tokens begins with, in place of its own first one, for models that expect
    it (`<bos>`); 0: nothing."""
    shuffle_seed: Count = 0
    """The seed of the permutation of samples."""
    serve_to_peers: bool = False
    """For `tokens`: a peer without the files, or without the LoRA base model, downloads them
    from peers that share them, and serves them in turn to every machine that may join."""
    heldout_fraction: Annotated[float, Field(ge=0, le=0.5, allow_inf_nan=False)] = 0.01
    """The share of samples kept for evaluation, never trained on."""


class OptimizerConfig(Section):
    """How gradients become a round's votes on the parameters."""

    sign_step_scale: PositiveFloat = 2.0
    """What a parameter moves by if all vote alike, in learning rates; larger is fewer bytes."""
    reset_interval_rounds: Annotated[int, Field(ge=1, le=1 << 20)] = 16
    """Every so many rounds all peers forget their momentum and what they have not said."""
    local_steps: Annotated[int, Field(ge=1, le=10000)] = 1
    """Gradient steps of a peer in a round; up to 16 times as many, and samples, on slow lines."""
    momentum: Decay = 0.85
    """How much of the momentum stays from step to step; what is not said yet is remembered, too."""
    clip_grad_norm: NonNegativeFloat = 1.0
    """The global gradient norm is clipped to this; 0 turns clipping off."""
    weight_decay: Annotated[float, Field(ge=0, lt=1, allow_inf_nan=False)] = 0.0
    """Parameters shrink by learning rate times this every round, on every peer."""


class ScheduleConfig(Section):
    """The learning rate by round."""

    kind: Literal["constant", "linear", "cosine", "warmup_stable_decay"] = "cosine"
    """The shape after warm-up."""
    learning_rate: PositiveFloat = 1.2e-2
    """The peak."""
    warmup_rounds: Count = 0
    """Rounds of linear growth to the peak."""
    decay_rounds: Count = 0
    """For `warmup_stable_decay`: how many rounds at the end decay."""
    final_ratio: Fraction = 0.1
    """The learning rate at the end, as a share of the peak; it stays there afterwards."""
    cold_start_warmup_rounds: Count = 0
    """Rounds of linear growth after a pause that lost the optimizers' state."""


class SuffixGateConfig(Section):
    """How tier 0 lets the FFN suffix in: not at all at first, then gradually."""

    enabled: bool = False
    """Whether the gate is used."""
    start_round: Count = 0
    """The gate is closed until this round."""
    warmup_rounds: Count = 0
    """Rounds from closed to open."""
    shape: Literal["linear", "cosine"] = "linear"
    """The shape of the ramp."""
    prefix_tier: Annotated[int, Field(ge=1, le=MAX_TIER)] = 1
    """What is always open: the FFN units of this tier."""


class SynergyConfig(Section):
    """One schedule for the suffix gate and distillation together; set both keys or neither."""

    phase_a_rounds: Count = 0
    """Rounds of prefix-only training: gate closed, no distillation."""
    ramp_rounds: Count = 0
    """Rounds over which both grow."""


class ThinkingConfig(Section):
    """For how long the model is asked to think, up to a round."""

    until_round: Positive
    """Then the next of these begins; the last one never ends."""
    low: Fraction = 0.0
    """The share of questions with little thought."""
    medium: Fraction = 0.0
    """The share with some."""
    high: Fraction = 0.0
    """The share with much."""
    replies: Annotated[int, Field(ge=1, le=16)] = 1
    """How often each question is asked."""


class AnswersConfig(Section):
    """A teacher with a model of its own has the students learn from what they would say."""

    enabled: bool = False
    """Whether batches are answers of the run's own model, and not data."""
    start_round: Count = 0
    """Until then students learn from the data."""
    anchor_every: Annotated[int, Field(ge=0, le=1 << 20)] = 7
    """From then on every so many rounds learn from the data alone, against drifting; 0: none."""
    prompt_tokens: Count = 0
    """How many tokens of a sample are given; 0: those before the first that counts."""
    stop_token: Count = 0
    """What ends an answer; 0: nothing does before the sample is full."""
    thinking: Annotated[tuple[ThinkingConfig, ...], Field(strict=False, max_length=64)] = ()
    """For how long to think, one after the other; empty: as the data's prompts say."""
    thinking_tokens: Annotated[
        tuple[Count, ...], Field(strict=False, min_length=3, max_length=3)
    ] = (4465, 14093, 1932)
    """What says `low`, `medium` and `high` in a prompt; these are GPT-OSS's."""


class DistillationConfig(Section):
    """A larger model teaches a smaller one, on the students' own batches.

    Tier 0 teaches the tiers above it; or peers with a model of their own teach everybody.
    """

    enabled: bool = False
    """Whether students get teacher targets."""
    teachers: PeerIds = ()
    """Peers that teach all others by a model of their own, and train nothing themselves."""
    answers: AnswersConfig = AnswersConfig()
    """What the students' own answers are, where they learn from these."""
    beta_max: NonNegativeFloat = 0.2
    """The weight of the distillation loss once it has grown."""
    start_round: Count = 0
    """No distillation before this round."""
    warmup_rounds: Count = 0
    """Rounds over which its weight grows."""
    top_k: Annotated[int, Field(ge=1, le=4096)] = 64
    """Teacher logits sent per token; the rest is one tail bucket."""
    logits_to_keep: Count = 0
    """Targets only for so many positions at the end of each sample; 0 for all."""
    targets_form: Literal["compact", "plain"] = "compact"
    """How targets are written: `compact` takes 150 bytes a token where `plain` takes 260."""
    temperature: Annotated[float, Field(ge=0.1, le=100, allow_inf_nan=False)] = 1.0
    """Softens teacher and student alike."""
    combine: Literal["add", "mix"] = "add"
    """`add`: CE + beta KD; `mix`: (1 - beta) CE + beta KD."""
    min_teacher_topk_mass: Fraction = 0.02
    """Below this confidence of the teacher a batch trains without KD: the only way it is off."""
    kd_q_topk_mass_floor: Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)] = 0.05
    """Bounds the factor that strengthens KD when the teacher is unsure."""
    targets_wait_s: Seconds = 60.0
    """How long a student waits for its targets; below max_round_train_s. After that its round
    fails, or it learns from the data if distillation.teachers are named."""
    suffix_gate: SuffixGateConfig = SuffixGateConfig()
    """The ramp of tier 0's FFN suffix."""
    synergy: SynergyConfig = SynergyConfig()
    """The coupled schedule; overrides the start and warm-up keys of both."""

    def kept_positions(self, positions: int) -> int:
        """Of a sample's positions, how many have targets: the last ones."""
        return min(self.logits_to_keep, positions) if self.logits_to_keep else positions


class CheckpointConfig(Section):
    """When members write the model to their disks."""

    every_rounds: Count = 0
    """A checkpoint every so many rounds, beside the one at each epoch's end; 0 for none."""
    keep: Annotated[int, Field(ge=1, le=1000)] = 3
    """How many to keep: the newest, and of the others longest those of `every_rounds`."""


class NetworkConfig(Section):
    """Limits that all peers of the run hold each other to."""

    max_blob_bytes: Annotated[int, Field(ge=1 << 16, le=MAX_BLOB_BYTES)] = 1 << 30
    """A contribution larger than this is refused."""
    dht_ttl_s: Seconds = 300.0
    """How long a peer's DHT record lives; it is refreshed at a third of that."""
    anti_entropy_s: Seconds = 1.0
    """How often two peers compare what they hold."""


class RunConfig(Section):
    """Everything the peers of a run agree on."""

    run: RunSection
    resume: ResumeConfig = ResumeConfig()
    members: MembersConfig = MembersConfig()
    rounds: RoundsConfig = RoundsConfig()
    committee: CommitteeConfig = CommitteeConfig()
    model: ModelConfig
    data: DataConfig
    optimizer: OptimizerConfig = OptimizerConfig()
    schedule: ScheduleConfig = ScheduleConfig()
    distillation: DistillationConfig = DistillationConfig()
    checkpoint: CheckpointConfig = CheckpointConfig()
    network: NetworkConfig = NetworkConfig()
