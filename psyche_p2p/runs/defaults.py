"""What `run create --data` proposes: a run for this model, so much text, and any machines."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from dataclasses import dataclass

import torch

from psyche_p2p.config import DataConfig, LoRAConfig, ModelConfig, RunConfig
from psyche_p2p.config.load import check_run_config
from psyche_p2p.config.rules import has_tiers
from psyche_p2p.data.tokens import DatasetInfo
from psyche_p2p.identity import Identity
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.gradients import accumulate_gradients, best_precision
from psyche_p2p.model.nn.hf_decoder import read_library_values
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.hf_names import has_other_names
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.runs.lora_defaults import USUAL_RANK, describe_memory
from psyche_p2p.text import round_off, show_duration
from psyche_p2p.train.devices.memory import available_bytes, estimate_bytes, estimate_worker_bytes
from psyche_p2p.train.devices.select import choose_device

_RATE_TIMES_WIDTH = 0.2
"""1e-4 at a width of 2,048; narrower models take larger steps. Recipes for much text have more
there, and some for chats a fifth."""
_LONGEST, _SHORTEST, _SHORTEST_CHATS = 1024, 32, 256
_SLOTS = 64
"""Short texts are cut into shorter samples, so that there are at least so many."""
_PASSES = 3
_BYTES_A_TOKEN = 4
_HELDOUT_SAMPLES, _MOST_HELDOUT = 32, 0.1
_CHECKPOINTS, _CHECKPOINT_BYTES = 10, 20e9
"""So many in a run, and all are kept if they take no more disk than this: the last need not be the
best."""
_LONGEST_RUN_S = 7 * 86400.0
_FEWEST = 4
_SMALLEST_ROUND, _LARGEST_ROUND = 16, 256
_MIN_ROUNDS, _ROUNDS = 30, 1000
_EPOCH_S, _ROUND_S = 600.0, 300.0
_MEASURED_TOKENS = 256


@dataclass(frozen=True, slots=True)
class RunSpec:
    """What the maker of a run says of it."""

    name: str
    description: str
    owner: Identity
    trainers: int
    serve_to_peers: bool
    is_open: bool = False


def choose_chat_length(model: ModelConfig, size_bytes: int) -> int:
    """How long samples of so many bytes of chats are to be: mostly longer than a chat."""
    length = min(_LONGEST, model.max_seq_len)
    while length > _SHORTEST_CHATS and size_bytes < _BYTES_A_TOKEN * length * _SMALLEST_ROUND:
        length //= 2
    return length


def propose_run(
    model: ModelConfig,
    about: DatasetInfo,
    offer: RunSpec,
    *,
    chat_length: int = 0,
    bos_token_id: int = 0,
) -> RunConfig:
    """A run that reads the text three times, and goes on as long as that takes.

    Samples of chats are as long as these were prepared for.
    """
    length = chat_length or min(_LONGEST, model.max_seq_len)
    while not chat_length and length > _SHORTEST and about.tokens < length * _SLOTS:
        length //= 2
    samples = _PASSES * about.tokens // length
    batch = _SMALLEST_ROUND
    while batch < _LARGEST_ROUND and samples > batch * _ROUNDS:
        batch *= 2
    while batch > max(_FEWEST, offer.trainers) and samples < batch * _MIN_ROUNDS:
        batch //= 2
    rounds = max(_MIN_ROUNDS, samples // batch)
    has_half = has_tiers(model) and model.intermediate_size % 2 == 0
    values = {
        "run": {
            "name": _clean(offer.name),
            "description": offer.description,
            "total_rounds": rounds,
            "owner": offer.owner.peer_id,
        },
        "members": {"init_min_members": offer.trainers, "open": offer.is_open},
        "rounds": {
            "epoch_s": _EPOCH_S,
            "global_batch_size_start": batch,
            "global_batch_size_end": batch,
        },
        "model": model.model_dump() | {"max_tier": int(has_half)},
        "data": {
            "provider": "tokens",
            "files": ("shard-*.bin",),
            "token_bytes": about.token_bytes,
            "sequence_length": length,
            "bos_token_id": bos_token_id,
            "serve_to_peers": offer.serve_to_peers,
            "heldout_fraction": _choose_heldout(about.tokens // length),
        },
        "checkpoint": {
            "every_rounds": max(1, rounds // _CHECKPOINTS),
            "keep": _CHECKPOINTS if _fit_checkpoints(model) else 3,
        },
        "schedule": {
            "learning_rate": float(f"{_RATE_TIMES_WIDTH / model.hidden_size:.1g}"),
            "warmup_rounds": min(10, rounds // 10),
        },
    }
    return check_run_config(values, "the run that is proposed")


def _choose_heldout(samples: int) -> float:
    """A share that is some samples also of a short text, or nobody would notice overfitting."""
    usual: float = DataConfig.model_fields["heldout_fraction"].default
    return round(min(_MOST_HELDOUT, max(usual, _HELDOUT_SAMPLES / max(1, samples))), 3)


def _fit_checkpoints(model: ModelConfig) -> bool:
    parameters = count_parameters(model)
    return _CHECKPOINTS * 4 * parameters <= _CHECKPOINT_BYTES


def measure_round_s(config: RunConfig, model: Transformer) -> float:
    """How long this machine would train for a round if it were alone, on a card if it fits there.

    The model ends up there.
    """
    device = choose_device("auto")
    if estimate_worker_bytes(config, Tier(0), 1, device) > available_bytes(device):
        device = torch.device("cpu")
    model.to(device)
    length = min(_MEASURED_TOKENS, config.data.sequence_length)
    tokens_bt = torch.zeros((1, length + 1), dtype=torch.int64, device=model.output_weight.device)
    precision = best_precision(model)
    accumulate_gradients(model, tokens_bt[:, :_SHORTEST], precision=precision)
    began_s = time.monotonic()
    accumulate_gradients(model, tokens_bt, precision=precision)
    seconds = time.monotonic() - began_s
    return seconds * config.data.sequence_length / length * config.rounds.global_batch_size_end


def tune_timeouts(config: RunConfig, round_s: float) -> RunConfig:
    """Rounds may take as long as on this machine alone, and some of them fit into an epoch.

    A run that nobody would wait for ends after a week, with a learning rate that has come down.
    """
    trainers = config.members.init_min_members
    most = max(_MIN_ROUNDS, int(_LONGEST_RUN_S * trainers / max(round_s, 1e-3)))
    if config.run.total_rounds > most:
        run = config.run.model_copy(update={"total_rounds": most})
        every = {"every_rounds": max(1, most // _CHECKPOINTS)}
        checkpoint = config.checkpoint.model_copy(update=every)
        config = config.model_copy(update={"run": run, "checkpoint": checkpoint})
    longest_s = float(round(max(_ROUND_S, 3 * round_s)))
    rounds = {"max_round_train_s": longest_s, "epoch_s": max(_EPOCH_S, 4 * longest_s)}
    return config.model_copy(update={"rounds": config.rounds.model_copy(update=rounds)})


def describe_proposal(config: RunConfig, about: DatasetInfo, round_s: float) -> str:
    """For whoever decides whether to begin, and on which machines."""
    data, rounds, batch = config.data, config.run.total_rounds, config.rounds.global_batch_size_end
    passes = rounds * batch * data.sequence_length / about.tokens
    shared = "the data and the model" if config.model.lora.rank else "the data"
    sharing = (
        f"newcomers get {shared} from this run's peers: every machine that may join can read it "
        "(--private-data prevents that)"
        if data.serve_to_peers
        else "peers do not give the data away: each machine needs a copy of tokens/, as --data-dir"
    )
    return "\n".join(
        (
            f"{about.tokens:,} tokens, each read {round_off(passes)} times: {rounds} rounds of "
            f"{batch} samples of {data.sequence_length} tokens, at a learning rate of "
            f"{config.schedule.learning_rate:g}",
            *_describe_needs(config),
            "a higher schedule.learning_rate learns more of the text, and forgets more of the rest",
            f"a round takes this machine about {show_duration(round_s)} alone, all of them "
            f"{show_duration(rounds * round_s)}; others share the work",
            sharing,
        )
    )


def _describe_needs(config: RunConfig) -> Iterator[str]:
    """The memory of a trainer; also that of adapters, for whoever has too little for the model."""
    if config.model.lora.rank:
        yield f"a trainer needs {describe_memory(config)}"
        return
    tiers = ", ".join(
        f"{round_off(estimate_bytes(config, tier, micro_batch=1) / 1e9)} GB at tier {tier}"
        for tier in map(Tier, range(config.model.max_tier + 1))
    )
    yield f"a trainer needs {tiers}"
    if not has_other_names(read_library_values(config.model)):
        lora = {"lora": LoRAConfig(rank=USUAL_RANK)}
        adapted = config.model_copy(update={"model": config.model.model_copy(update=lora)})
        yield (
            f"with --lora-rank {USUAL_RANK}, which trains only small matrices beside the model, it "
            f"needs {describe_memory(adapted)}"
        )


def _clean(name: str) -> str:
    """A folder's name as a run's."""
    return re.sub(r"[^a-z0-9._-]+|^[^a-z0-9]+", "-", name.lower()).strip("-")[:64] or "run"
