"""`psyche-peer run create`: what the first peer of a run needs."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import click
import numpy as np
import torch
from torch import Tensor

from psyche_p2p.cli.options import PATH, allow_host_option, open_option
from psyche_p2p.cli.terminal import show_progress, show_reading, tell_left_out
from psyche_p2p.config import ModelConfig, RunConfig, load_run_config, run_id
from psyche_p2p.data.load import Downloads, load_samples, pin_data
from psyche_p2p.data.manifest import encode_manifest
from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.encoders import find_answer_end, find_first_token, load_encoder
from psyche_p2p.data.prepare.shards import NOTE, Plan, plan_preparation, prepare
from psyche_p2p.data.samples import SampleSource, without_prediction
from psyche_p2p.data.tokens import TOKENIZER, DatasetInfo, read_about
from psyche_p2p.errors import DataError, ModelError, ResourceError
from psyche_p2p.files import write_atomically
from psyche_p2p.identity import Identity, load_key, save_key
from psyche_p2p.ids import BatchInterval, ParamRoot
from psyche_p2p.model.checkpoint.pretrained import (
    find_model,
    require_same_loss,
    sort_ffn_by_importance,
    take_first_layers,
)
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.transformer import initial_state, model_from_state
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tokenizer_files import (
    TokenizerFiles,
    describe_companions,
    make_companions,
    read_companions,
    with_end,
)
from psyche_p2p.model.spec.tokenizer_settings import sanitize_settings
from psyche_p2p.node.options import CHECKPOINT_FOLDER, OWNER_KEY, TOKENS_FOLDER
from psyche_p2p.node.training.snapshots import choose_store_bytes
from psyche_p2p.runs.defaults import (
    RunSpec,
    choose_chat_length,
    describe_proposal,
    measure_round_s,
    propose_run,
    tune_timeouts,
)
from psyche_p2p.runs.folder import (
    RUN_FILE,
    add_owner,
    link_base,
    make_run_folder,
    pin_beginning,
    require_free_name,
    with_members,
    write_run_file,
)
from psyche_p2p.runs.lora_defaults import (
    USUAL_RANK,
    add_adapters,
    describe_memory,
    estimate_least_bytes,
    is_adaptable,
    suit_adapters,
)
from psyche_p2p.text import is_printable, round_off
from psyche_p2p.train.devices.memory import available_bytes
from psyche_p2p.train.ipc.formats import require_possible_size

_MANIFEST = "manifest.txt"
_BEFORE_THE_CHECKPOINT = frozenset({TOKENS_FOLDER, OWNER_KEY, _MANIFEST})
"""What a folder has in which `run create --data` was interrupted; others are somebody's own."""
_BITS = 0.7
"""What an update has a parameter where a vote moves it by one learning rate."""
_LINE_MBIT = 10
_MEASURED_TOKENS = 4096
_COPIES = 2
"""Of the model in memory: itself, and its gradient while a step is timed."""
_COMPARED_TOKENS = 128
_LONGEST_DESCRIPTION = 500


@click.command(
    epilog="Example: psyche-peer run create --from HuggingFaceTB/SmolLM2-135M-Instruct "
    "--data books/ --out my-run"
)
@click.argument("path", metavar="[FILE]", type=PATH, required=False)
@click.option(
    "--from",
    "source",
    metavar="MODEL",
    help="Begin with a model that was trained already: its folder, or its name on the Hugging Face "
    "hub. FILE then says of the model only how many tiers it has (model.max_tier).",
)
@click.option(
    "--data",
    "place",
    metavar="PLACE",
    help="What to train MODEL on, instead of FILE: a folder or file of text, JSON lines, parquet "
    "or chats, here or at an address like hf://datasets/OWNER/NAME.",
)
@click.option("--out", type=PATH, required=True, help="The folder to make for the run.")
@click.option(
    "--trainers",
    type=click.IntRange(1, 256),
    help="The run begins when so many invited machines are there.  [default: 2, with --open 1, "
    "or what FILE says]",
)
@open_option
@click.option(
    "--private-data",
    is_flag=True,
    help="With --data: peers do not give the data to newcomers, each needs a copy of OUT/tokens, "
    "and with --lora-rank of MODEL.",
)
@click.option("--data-dir", type=PATH, help="Where the data of FILE is.")
@allow_host_option
@click.option(
    "--lora-rank",
    "rank",
    type=click.IntRange(1, 1024),
    help="Train only small matrices of this rank (LoRA) beside those of MODEL, which every trainer "
    "then gets as well: 8 is usual.",
)
@click.option("--no-checkpoint", is_flag=True, help="Do not write the first parameters to disk.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def create(
    path: Path | None,
    source: str | None,
    place: str | None,
    out: Path,
    trainers: int | None,
    is_open: bool,
    private_data: bool,
    data_dir: Path | None,
    allowed_hosts: tuple[str, ...],
    rank: int | None,
    no_checkpoint: bool,
    as_json: bool,
) -> None:
    """Make a run of a trained model and your own data, or of the configuration in FILE.

    FILE may also be the name of one that comes with the package: nano or small, for a first try.

    With --data, everything else is proposed: OUT/run.toml lists it, and can be changed until the
    run begins. Of chats only the answers are learned.

    OUT gets run.toml, in which this machine's training data is pinned by its hash, so that peers
    with other data are refused by name; manifest.txt, which says what that data is; and
    checkpoint/, the first parameters, which every peer can compute for itself. Those of MODEL, and
    the tokenizer of data that was prepared with one, it cannot: whoever begins the run needs that
    checkpoint, and others get it from there. --data also makes tokens/. With --lora-rank there is no
    checkpoint, because adapters begin as nothing; base is a link to MODEL.

    A run admits machines by invitation unless it is --open. OUT/owner.key signs invitations, bans
    peers and pauses the run: keep it private.
    """
    if rank is not None and source is None:
        raise click.UsageError("--lora-rank: say with --from for which model")
    if (path is None) == (place is None) or (place is not None and source is None):
        raise click.UsageError("give either FILE, or --from MODEL and --data PLACE")
    if (private_data and place is None) or (data_dir is not None and place is not None):
        raise click.UsageError("--private-data is for --data PLACE, --data-dir for FILE")
    if source is not None and no_checkpoint:
        raise click.UsageError("--no-checkpoint: the first peers need the checkpoint of --from.")
    _require_places(place, out)
    known = None if source is None else _open_known(source, rank)
    if known is not None and place is not None:
        key = out / OWNER_KEY  # of a command that was interrupted
        owner = load_key(key) if key.exists() else Identity.generate()
        told = "" if private_data else _describe_run(known, place)
        offer = RunSpec(
            out.name, told, owner, trainers or (1 if is_open else 2), not private_data, is_open
        )
        draft = _propose(known, place, out, offer, rank)
    else:
        assert path is not None, "checked above"
        config = load_run_config(path, None if known is None else known.config)
        config = with_members(config, trainers, is_open=is_open)
        draft = _draft(config, data_dir, allowed_hosts, known, rank, has_state=not no_checkpoint)
        make_run_folder(out)
    write_atomically(out / _MANIFEST, encode_manifest(draft.samples.manifest))
    root, config = _write_first(out, draft)
    config = add_owner(config, out)
    run_file = write_run_file(out, config)
    if known is not None and rank is not None:
        link_base(out, known.folder)
    values = {
        "run_id": run_id(config).hex(),
        "name": config.run.name,
        "param_root": root.hex(),
        "data_manifest": draft.samples.manifest.digest.hex(),
        "run_file": str(run_file),
        "update_bytes": estimate_update_bytes(config),
    }
    if as_json:
        click.echo(json.dumps(values))
        return
    click.echo(f"run {config.run.name}, id {values['run_id']}")
    click.echo(f"first parameters {root.hex()}")
    for line in (describe_line(config), describe_disk(config), *draft.remarks):
        click.echo(line)
    _tell_how_to_begin(run_file, config, data_dir)


def _require_places(place: str | None, out: Path) -> None:
    """Find a wrong name of the data or the folder before a model is fetched."""
    if not _is_begun(out):
        require_free_name(out)
    if place is not None:
        find_sources([place])


def _open_known(source: str, rank: int | None) -> Checkpoint:
    """A model to begin with; its configuration says what it is called on the hub."""
    known = open_checkpoint(find_model(source))
    _require_memory(known, rank)
    name = "" if Path(source).expanduser().is_dir() else source
    pretrained = known.config.pretrained.model_copy(update={"name": name})
    return replace(known, config=known.config.model_copy(update={"pretrained": pretrained}))


def _describe_run(known: Checkpoint, place: str) -> str:
    """What was taught what, without saying where on this machine that is."""
    model = known.config.pretrained.name or known.folder.resolve().name
    text = place if "://" in place else Path(place).resolve().name
    told = f"{model}, taught {text}"
    return told if is_printable(told) and len(told) <= _LONGEST_DESCRIPTION else ""


@dataclass(frozen=True, slots=True)
class _Draft:
    """A run that is being made."""

    config: RunConfig
    samples: SampleSource
    state: Mapping[str, Tensor]
    """The first parameters, if they are to be written."""
    companions: TokenizerFiles
    is_computable: bool = False
    """Whether every peer can make the first parameters, and all that goes with them, itself."""
    remarks: tuple[str, ...] = ()
    """For whoever decides whether to begin it."""


def _propose(known: Checkpoint, place: str, out: Path, offer: RunSpec, rank: int | None) -> _Draft:
    """A run of a model and what is in a place, whose tokens are then in the run's folder."""
    if rank is None:
        require_possible_size(known.config)
    path = known.folder / TOKENIZER
    plan = plan_preparation([place], load_encoder(path, None))
    length = choose_chat_length(known.config, plan.size_bytes) if plan.has_chats else 0
    with _begin_folder(out):
        about = _prepare_tokens(replace(plan, sample_tokens=length), out / TOKENS_FOLDER)
        first = 0 if length else find_first_token(path)  # templates write it themselves
        proposed = propose_run(known.config, about, offer, chat_length=length, bos_token_id=first)
        config, samples = _pin_data(proposed, out / TOKENS_FOLDER)
        if rank is None:
            state = _make_state(config, known, samples)
            round_s = measure_round_s(config, model_from_state(config.model, state))
        else:
            config, state = suit_adapters(_adapt(config, known, samples, rank)), {}
            round_s = _measure_adapters_s(config, known)
    config = tune_timeouts(config, round_s)
    companions: TokenizerFiles = sanitize_settings(read_companions(known.folder))
    if rank is None:
        end = find_answer_end(path) if length else None
        companions = companions if end is None else with_end(companions, end)
        config = _with_companions(config, companions)
    if not (out / OWNER_KEY).exists():
        save_key(offer.owner, out / OWNER_KEY)
    remarks = (
        describe_proposal(config, about, round_s),
        f"all of this can be changed in {out / RUN_FILE} before the run begins",
    )
    return _Draft(config, samples, state, companions, remarks=remarks)


def _draft(
    config: RunConfig,
    data_dir: Path | None,
    allowed_hosts: tuple[str, ...],
    known: Checkpoint | None,
    rank: int | None,
    *,
    has_state: bool,
) -> _Draft:
    """The run of a file."""
    if rank is None:
        require_possible_size(config.model)
    config, samples = _pin_data(config, data_dir, allowed_hosts)
    if known is not None and rank is not None:
        config = _adapt(config, known, samples, rank)
        remarks = (f"a trainer needs {describe_memory(config)}",)
        return _Draft(config, samples, {}, read_companions(known.folder), remarks=remarks)
    state = _make_state(config, known, samples) if has_state else {}
    if known is None:
        companions = _find_tokenizer(config, data_dir) if state else {}
        if not companions:
            return _Draft(config, samples, state, {}, is_computable=True)
        return _Draft(_with_companions(config, companions), samples, state, companions)
    companions = sanitize_settings(read_companions(known.folder))
    return _Draft(_with_companions(config, companions), samples, state, companions)


def _require_memory(known: Checkpoint, rank: int | None) -> None:
    """Before hours of preparing text that could not be used."""
    have, part = available_bytes(torch.device("cpu")), take_first_layers(known).config
    whole_need = _COPIES * 4 * count_parameters(known.config)
    output_need = 2 * part.vocab_size * part.hidden_size  # once more, in half the precision
    part_need = 4 * count_parameters(part) + output_need
    need = whole_need if rank is None else part_need
    if need <= have:
        return
    cure = "choose a smaller model, or do this on another machine and copy the folder"
    if part_need <= have and is_adaptable(known):
        trainer_need = estimate_least_bytes(known.config)
        cure = (
            f"train adapters of it: --lora-rank {USUAL_RANK} takes {round_off(part_need / 1e9)} GB "
            f"here, and {round_off(trainer_need / 1e9)} GB of each trainer with --base-precision "
            f"nf4, or {cure}"
        )
    raise ResourceError(
        f"this model takes {round_off(need / 1e9)} GB of memory here, {round_off(have / 1e9)} are "
        "free",
        cure,
    )


def _with_companions(config: RunConfig, companions: TokenizerFiles) -> RunConfig:
    """The run of a model that has these files."""
    files = {"files": describe_companions(companions)}
    pretrained = config.model.pretrained.model_copy(update=files)
    model = config.model.model_copy(update={"pretrained": pretrained})
    return config.model_copy(update={"model": model})


def _tell_how_to_begin(run_file: Path, config: RunConfig, data_dir: Path | None) -> None:
    words = "" if data_dir is None else f" --data-dir {data_dir}"
    if words and config.data.serve_to_peers:
        words += " --share-data"
    if config.model.lora.rank and not (config.model.pretrained.name or config.data.serve_to_peers):
        click.echo("every other trainer needs the same model, and says where it is with --base")
    click.echo(f"begin it with: psyche-peer start --run-file {run_file}{words}")
    click.echo("others on this LAN: psyche-peer join; elsewhere with the invite code it prints")


def estimate_update_bytes(config: RunConfig) -> int:
    """What one member says of the full model in a round, by what smaller models took."""
    count = count_parameters(config.model)
    return round(count * _BITS / config.optimizer.sign_step_scale / 8)


def describe_line(config: RunConfig) -> str:
    """What a round needs of each member's line, for whoever chooses a model for these lines."""
    members = max(4, config.members.init_min_members)
    update_mb = estimate_update_bytes(config) / 1e6
    line_mb = (members - 1) * update_mb
    return (
        f"an update takes about {round_off(update_mb)} MB; with {members} members each sends and "
        f"receives {round_off(line_mb)} MB a round: {round_off(8 * line_mb / _LINE_MBIT)} s at "
        f"{_LINE_MBIT} Mbit/s"
    )


def describe_disk(config: RunConfig) -> str:
    """What a member's disk has to hold, likewise."""
    store_gb, kept = choose_store_bytes(config.model) / 1e9, config.checkpoint.keep
    checkpoints_gb = 4 * kept * count_parameters(config.model) / 1e9
    return (
        f"a member's disk holds up to {round_off(store_gb)} GB of updates and parameters, or what "
        f"--store-gb says, and {round_off(checkpoints_gb)} GB of checkpoints"
    )


def _is_begun(out: Path) -> bool:
    """Whether `run create --data` was interrupted there."""
    is_prepared = (out / TOKENS_FOLDER).is_dir()
    return is_prepared and {path.name for path in out.iterdir()} <= _BEFORE_THE_CHECKPOINT


@contextmanager
def _begin_folder(out: Path) -> Iterator[None]:
    """The run's folder, in which a command that was interrupted goes on; unfit text leaves none."""
    is_begun = _is_begun(out)
    if not is_begun:
        make_run_folder(out)
    try:
        yield
    except (DataError, ModelError):
        if not is_begun and not (out / TOKENS_FOLDER / NOTE).exists():
            shutil.rmtree(out, ignore_errors=True)
        raise


def _prepare_tokens(plan: Plan, folder: Path) -> DatasetInfo:
    """The model's tokens of what the plan reads."""
    tell_left_out(plan.left_out)
    with show_progress("preparing", plan.size_bytes) as on_done:
        prepare(plan, folder, on_done=on_done)
    return read_about(folder)


def _pin_data(
    config: RunConfig, data_dir: Path | None, allowed_hosts: tuple[str, ...] = ()
) -> tuple[RunConfig, SampleSource]:
    """The run's samples, and its configuration with their hash."""
    with show_reading() as on_progress:
        samples = load_samples(
            config, data_dir, on_progress, Downloads(allowed_hosts=allowed_hosts)
        )
    return pin_data(config, samples), samples


def _find_tokenizer(config: RunConfig, data_dir: Path | None) -> TokenizerFiles:
    """What the checkpoints of a new model need to be of use, if its data was prepared here."""
    if data_dir is None or config.data.provider != "tokens" or not (data_dir / TOKENIZER).exists():
        return {}
    return make_companions((data_dir / TOKENIZER).read_bytes(), read_about(data_dir).separator)


def _make_state(
    config: RunConfig, known: Checkpoint | None, samples: SampleSource
) -> dict[str, Tensor]:
    """The first parameters: new ones, or a known model's with its FFN units in order for tiers."""
    if known is None:
        click.echo("drawing the first parameters", err=True)
        return initial_state(config.model, config.run.seed)
    click.echo("checking the model, and measuring which of its units matter", err=True)
    model = model_from_state(config.model, known.read_state())
    tokens_bt = _read_some(samples, -(-_MEASURED_TOKENS // config.data.sequence_length))
    require_same_loss(model, tokens_bt[:1, :_COMPARED_TOKENS])
    sort_ffn_by_importance(model, tokens_bt)
    return dict(model.named_parameters())


def _adapt(config: RunConfig, known: Checkpoint, samples: SampleSource, rank: int) -> RunConfig:
    """The run of a model's adapters, once its loss is known to be the same here.

    Trainers may hold the model in few bits, so no more of it is read than its first layers.
    """
    click.echo("checking the model", err=True)
    adapted = add_adapters(config, known, rank)
    part = take_first_layers(known)
    model = model_from_state(part.config, part.read_state())
    require_same_loss(model, _read_some(samples, 1)[:, :_COMPARED_TOKENS])
    return adapted


def _measure_adapters_s(config: RunConfig, known: Checkpoint) -> float:
    """How long a round takes this machine alone, by the first layers of the model."""
    click.echo("measuring how long a round takes", err=True)
    part = take_first_layers(known)
    adapted = part.config.model_copy(update={"lora": config.model.lora})
    model = adapted_model(adapted, initial_state(adapted, config.run.seed), part.read_tensor)
    seconds = measure_round_s(config.model_copy(update={"model": part.config}), model)
    return seconds * _count_multiplied(known.config) / _count_multiplied(part.config)


def _count_multiplied(model: ModelConfig) -> int:
    """The parameters that every token is multiplied with: an embedding is only looked up."""
    looked_up = 0 if model.tie_word_embeddings else model.vocab_size * model.hidden_size
    return count_parameters(model) - looked_up


def _read_some(samples: SampleSource, count: int) -> Tensor:
    """The first samples; of those that predict nothing, all tokens are to be predicted."""
    read = samples.train_samples(BatchInterval(0, count))
    return torch.as_tensor(np.where(read < 0, without_prediction(read), read))


def _write_first(out: Path, draft: _Draft) -> tuple[ParamRoot, RunConfig]:
    """The first parameters' root, and the run with what peers cannot compute pinned.

    They are written to a checkpoint, if there are any.
    """
    config, folder = draft.config, out / CHECKPOINT_FOLDER
    if not draft.state:
        return initial_roots(config.model, config.run.seed)[-1], config
    options = WriteOptions(companions=draft.companions)
    root = write_checkpoint(folder, config.model, draft.state, options=options).param_root
    return root, config if draft.is_computable else pin_beginning(config, open_checkpoint(folder))
