"""The three runs of a staged distillation, each of which begins with the model of the one before.

    warm-start   cross-entropy on the data, until the student has learned the format
    rescored     the same on a mixture, in part with tokens weighted by the teacher's logprobs
    on-policy    reverse KL on the student's rollouts, which the teacher scores

The defaults are those of the vpMoE project's plan for GPT-OSS-120B as the teacher.
"""

import math
import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mode
from tempfile import TemporaryDirectory
from typing import Any, BinaryIO

import numpy as np

from psyche_p2p.annotators.scores import Scores, write_weighted
from psyche_p2p.annotators.teachers import Api, Ids
from psyche_p2p.common.errors import DataError, ModelError
from psyche_p2p.common.files import link_or_copy, new_folder, translate_os_errors
from psyche_p2p.config import RunConfig
from psyche_p2p.config.fields import MAX_INTEGER
from psyche_p2p.config.load import apply_changes, check_run_config, with_changes
from psyche_p2p.data.load import describe_tokens
from psyche_p2p.data.prepare.conversations import Conversations
from psyche_p2p.data.samples import TokenSamples
from psyche_p2p.data.tokens import DATASET_INFO, READ_ONLY, TOKENIZER, read_dataset_info
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.spec.packing import to_ids
from psyche_p2p.node.run_directory import write_run_file
from psyche_p2p.runs.creation.create import CreatedRun, make_run
from psyche_p2p.runs.creation.defaults import choose_rate
from psyche_p2p.runs.creation.plan import CHECKPOINTS
from psyche_p2p.runs.creation.request import BATCH_KEY, RATE_KEY, Request, RunFile
from psyche_p2p.runs.infer import find_checkpoint
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.training.teacher import require_teacher_of

RESCORED = "rescored"
ON_POLICY = "on-policy"
STAGES = ("warm-start", RESCORED, ON_POLICY)
_TOKEN_FILES = "shard-*.bin"
_WEIGHTED = "weighted.bin"
_CONVERSATIONS = "conversations.bin"
_OBJECTIVE = "objective."
_ANCHOR_EVERY = 7
_SURVEYED = 1000
"""The conversations by whose lengths the limit on a rollout is chosen."""
_MOST_HELDOUT = 256
_SCORED_PERCENT = 65
"""The share of weighted samples in the second stage."""
_WARMUP_ROUNDS = 100
_BATCH = 64
_DEFAULTS = {
    BATCH_KEY: _BATCH,
    "optimizer.name": "adamw",
    "optimizer.adam_beta2": 0.95,
    "schedule.kind": "linear",
    "schedule.learning_rate": 3e-4,
    "rounds.max_round_train_s": 1800.0,
    "rounds.epoch_s": 7200.0,
}
_CURRICULUM = (
    (0.3, {"low": 0.7, "medium": 0.3}),
    (0.6, {"low": 0.2, "medium": 0.6, "high": 0.2}),
    (0.7, {"low": 0.2, "medium": 0.6, "high": 0.2, "rollouts_per_prompt": 2}),
    (1.0, {"low": 0.1, "medium": 0.3, "high": 0.6, "rollouts_per_prompt": 2}),
)
"""The phases of the on-policy stage. Each entry has the fraction of the stage at which the phase
ends, and the phase's mix of reasoning efforts.
"""


@dataclass(frozen=True, kw_only=True)
class StagedPlan:
    """The data and the budgets of the three runs."""

    conversations: Conversations
    """The data, which was prepared for samples of one length."""
    out: Path
    tokens: Mapping[str, int]
    """The budget of each stage, in tokens."""
    scores: Scores | None = None
    changes: Mapping[str, Any] = field(default_factory=dict)
    """Overrides by dotted key. Keys of `objective` apply only to the last stage, and all other
    keys to every stage.
    """
    teacher: str | None = None
    """The teacher of the last stage: a Hub id, a directory or a server's URL."""
    teacher_api: Api = "vllm"
    other_students: tuple[str, ...] = ()
    """The ids of the peers that train the last stage beside its founder."""

    @property
    def data(self) -> Path:
        """The directory of the prepared conversations."""
        return self.conversations.folder

    def find_data(self, stage: str) -> Path:
        """Return the directory of a stage's token files."""
        return self.out / f"{stage}-tokens" if stage in (RESCORED, ON_POLICY) else self.data


def configure_stage(plan: StagedPlan, stage: str, student: str) -> RunConfig:
    """Return a stage's configuration. `student` is a model's directory or Hub id.

    Raises:
        ConfigError: A change or a budget is invalid.
        DataError: A sample of the data may begin inside a conversation.
        ModelError: The student has another tokenizer than the data.
    """
    dataset = read_dataset_info(plan.data)
    checkpoint = open_checkpoint(find_checkpoint(student).folder)
    model = checkpoint.config
    if not dataset.sample_tokens:
        cause = f"the samples of {str(plan.data)!r} do not begin with a prompt"
        raise DataError(
            cause, "repeat its `data prepare` with --again --sample-tokens N, such as 4096"
        )
    _require_tokenizer_of(plan.data, checkpoint)
    data = describe_tokens(
        dataset, dataset.sample_tokens, bos_token_id=0, is_served=stage != RESCORED
    )
    values = {
        "run": {"name": stage, "total_tokens": MAX_INTEGER},
        "model": model.model_dump() | {"max_tier": 0},
        "data": data | {"answer_token_id": plan.conversations.answer_token},
    }
    given = plan.changes.items()
    common = {key: value for key, value in given if not key.startswith(_OBJECTIVE)}
    defaults = dict(_DEFAULTS)
    if stage == ON_POLICY:  # sampling takes hardly longer for more prompts
        defaults[BATCH_KEY] = _BATCH * (1 + len(plan.other_students))
    config = check_run_config(apply_changes(values, defaults | common), f"stage {stage}")
    rounds = max(1, plan.tokens[stage] // config.round_tokens)
    planned: dict[str, Any] = {
        "run.total_tokens": rounds * config.round_tokens,
        "schedule.warmup_tokens": min(_WARMUP_ROUNDS, rounds // 10) * config.round_tokens,
        "checkpoint.every_rounds": math.ceil(rounds / CHECKPOINTS),
    }
    if stage == RESCORED:
        planned |= _mix(dataset.heldout_tail)
    if stage == ON_POLICY:
        planned |= _teach(plan, config.data.sequence_length, rounds * config.round_tokens)
        # These are valid only together with that objective.
        planned |= {key: value for key, value in given if key.startswith(_OBJECTIVE)}
    config = with_changes(config, {key: planned[key] for key in planned if key not in common})
    if plan.conversations.dialect is None and RATE_KEY not in common:
        # The plan's rate is for a student that has yet to learn SYNTH, and harms a pretrained one.
        config = with_changes(config, {RATE_KEY: choose_rate(config, is_pretrained=True)})
    return config


def create_stage(
    plan: StagedPlan, config: RunConfig, student: str, progress: Progress = SILENT
) -> CreatedRun:
    """Create the run directory of a configured stage, and the token files that it needs."""
    stage = config.run.name
    data_dir = plan.find_data(stage)
    with translate_os_errors("cannot create", plan.out):
        plan.out.mkdir(parents=True, exist_ok=True)
    if stage == RESCORED and not data_dir.exists():
        assert plan.scores is not None, "the caller has checked"
        progress.on_step("weighting the tokens")
        with new_folder(data_dir) as partial:
            write_weighted(plan.scores, config.data, partial / _WEIGHTED)
            for file in plan.data.glob(_TOKEN_FILES):
                link_or_copy(file, partial / file.name)
    teacher = None
    if stage == ON_POLICY:
        teacher = plan.teacher
        progress.on_step("separating the conversations")
        config = _write_conversations(plan, config, data_dir, progress)
    with TemporaryDirectory() as folder:
        source = RunFile(write_run_file(Path(folder), config), data_dir)
        request = Request(
            out=plan.out / stage,
            source=source,
            pretrained=student,
            teacher=teacher,
            teacher_api=plan.teacher_api,
            has_own_teachers=True,
        )
        return make_run(request, progress)


def _require_tokenizer_of(data: Path, student: Checkpoint) -> None:
    """Raise ModelError unless the data's tokens mean the same to the student."""
    remedy = "both need the same vocabulary: give the student to `data prepare --tokenizer`"
    rows = student.config.vocab_size
    tokens = read_dataset_info(data).vocab_size
    if rows < tokens:  # further rows are padding
        raise ModelError(f"the student has {rows} tokens, the data {tokens}", remedy)
    if not (student.folder / TOKENIZER).exists():  # an untrained student takes the data's
        return
    try:
        require_teacher_of(data, str(student.folder), "vllm")
    except ModelError as error:
        raise ModelError(error.cause, remedy) from error


def _mix(heldout_tail: int) -> dict[str, Any]:
    """Return the keys that mix the plain tokens with their weighted copy."""
    part = {"provider": "tokens", "token_bytes": 4, "heldout_tail": heldout_tail}
    weighted = {"files": (_WEIGHTED,), "heldout": False, "has_token_weights": True}
    return {
        "data.provider": "mixture",
        "data.files": (),
        "data.heldout_tail": 0,
        "data.parts": (
            part | {"name": "plain", "weight": 100 - _SCORED_PERCENT, "files": (_TOKEN_FILES,)},
            part | {"name": "scored", "weight": _SCORED_PERCENT} | weighted,
        ),
    }


def _teach(plan: StagedPlan, length: int, total_tokens: int) -> dict[str, Any]:
    """Return the keys of on-policy distillation, for samples of `length` tokens."""
    conversations = plan.conversations
    numbers = _spread(range(len(conversations)), _SURVEYED)
    turns = [_split_last_turn(conversations[number]) for number in numbers]
    longest_prompt = max(len(prompt) for prompt, _ in turns)
    longest_reply = max(len(reply) for _, reply in turns)
    # A few long prompts are left out, or they would cut all other rollouts short.
    room = max(length - longest_prompt, length // 4)
    keys: dict[str, Any] = {
        "members.init_min_members": 1 + len(plan.other_students),
        "members.allowlist": plan.other_students,
        "objective.name": "opd",
        "objective.num_generations": 1,
        "objective.max_completion_length": min(room, 2 * longest_reply),
        "objective.stop_tokens": (mode(int(reply[-1]) for _, reply in turns),),
        "objective.anchor_every": _ANCHOR_EVERY,
    }
    if conversations.dialect is not None:  # only GPT-OSS's prompts request an effort
        keys["objective.reasoning_effort"] = [
            {"until_tokens": round(share * total_tokens), **mix} for share, mix in _CURRICULUM
        ]
        keys["objective.reasoning_effort_tokens"] = tuple(conversations.dialect.modes.values())
    return keys


def _write_conversations(
    plan: StagedPlan, config: RunConfig, folder: Path, progress: Progress
) -> RunConfig:
    """Write a token file with one conversation in each sample, and return the run that reads it.

    The conversations that the earlier stages held out come last, and are held out again.
    """
    conversations = plan.conversations
    length = config.data.sequence_length
    room = length - config.objective.max_completion_length
    packed = TokenSamples(conversations.manifest, conversations.tokens, config.data)
    is_heldout = np.isin(conversations.starts[:-1] // length, packed.list_heldout_slots())
    trained = _spread(np.flatnonzero(~is_heldout), config.run.total_tokens // length)
    heldout = _spread(np.flatnonzero(is_heldout), _MOST_HELDOUT)

    def write(file: BinaryIO, numbers: Iterable[int]) -> int:
        written = 0
        for number in numbers:
            prompt, reply = _split_last_turn(conversations[number])
            if len(prompt) <= room:
                padding = np.full(length - len(prompt) - len(reply), READ_ONLY)
                file.write(np.r_[prompt + READ_ONLY, reply, padding].astype("<u4").tobytes())
                written += 1
        return written

    shutil.rmtree(folder, ignore_errors=True)  # an earlier attempt may have had other settings
    with new_folder(folder) as partial, (partial / _CONVERSATIONS).open("wb") as file:
        train_count = write(file, trained)
        heldout_count = write(file, heldout)
        file.write(READ_ONLY.to_bytes(4, "little"))  # a sample needs one token more
        for name in (TOKENIZER, DATASET_INFO):  # for a student that has no tokenizer yet
            link_or_copy(plan.data / name, partial / name)
    if left_out := len(trained) - train_count:
        cause = f"{left_out:,} of {len(trained):,} prompts have more than {room:,} tokens"
        remedy = "to keep them, lower objective.max_completion_length with --set"
        if not train_count:
            raise DataError(cause, remedy)
        progress.on_message(f"{cause}, and are left out; {remedy}")
    return with_changes(
        config, {"data.files": (_CONVERSATIONS,), "data.heldout_tail": heldout_count}
    )


def _split_last_turn(conversation: Ids) -> tuple[Ids, Ids]:
    """Return the ids before a conversation's last reply, and those of that reply."""
    start = np.flatnonzero(conversation < 0)[-1] + 1
    ids = to_ids(conversation)
    return ids[:start], ids[start:]


def _spread(numbers: Sequence[int] | Ids, most: int) -> list[int]:
    """Return at most `most` numbers at even distances, since data may be sorted by its source."""
    count = min(len(numbers), most)
    return [int(numbers[at * len(numbers) // count]) for at in range(count)]
