"""Export what a peer has trained as a model that other tools open.

    model/      the newest weights; of a LoRA run, merged into the base model, if that is wanted
    adapter/    the newest LoRA adapter
    best/       like model/, the checkpoint with the lowest held-out loss, if that is not the newest
    Modelfile   for `ollama create`

Only the merge of an adapter imports torch. A large base model is merged only at the run's end, and
only once. Where `best/` is not merged, it is an adapter too.
"""

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from psyche_p2p.common.errors import DataError, StorageError
from psyche_p2p.common.files import (
    link_or_copy,
    new_folder,
    remove_folder,
    restore_folder,
    write_atomically,
)
from psyche_p2p.common.log import get_logger
from psyche_p2p.common.text import is_printable
from psyche_p2p.config import run_id
from psyche_p2p.data.prepare.encoders import ChatTemplate
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, read_manifest
from psyche_p2p.model.spec.json_file import read_json_object
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tokenizer_files import has_chat_template, read_tokenizer_files
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.node.options import ADAPTER_FOLDER, MODEL_FOLDER
from psyche_p2p.node.storage.records import read_record
from psyche_p2p.observe.model_card import MODEL_CARD_FILE, as_merged

BEST_FOLDER = "best"
MODELFILE = "Modelfile"
_MARK = "\N{OBJECT REPLACEMENT CHARACTER}"
"""A stand-in system message that no template writes by itself. It shows where a template puts the
system message.
"""
_STAMP_FILE = "result.json"
_MAX_STAMP_BYTES = 4096
_LARGE_PARAMETERS = 1_000_000_000
"""From this size on, a merge takes more than a few seconds, and gigabytes of disk."""
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Stamp:
    """The run and the number of rounds that an exported model was trained for.

    It is stored beside the weights, because weights saved at Ctrl-C do not record their origin.
    """

    run: str
    rounds: int


def export_result(
    trained: TrainedModel,
    out: Path,
    *,
    merges: bool = True,
    on_progress: Callable[[str], None] = lambda _: None,
) -> Iterator[Path]:
    """Write a peer's result into a directory, replacing an older one; yield each part's path.

    A newer result of this run stays, and its parts are yielded. A result of another run is
    replaced, but a copy of it is kept if it has more rounds.
    An adapter is yielded before its merge begins, and the model only once its Modelfile is written.

    Args:
        merges: Merge an adapter into its base model, unless that is large and the run goes on.
        on_progress: Receives a line that says how far a merge is.

    Raises:
        StorageError: A part cannot be written, or its name is taken by something else.
    """
    for name in (MODEL_FOLDER, ADAPTER_FOLDER, BEST_FOLDER):
        restore_folder(out / name)
        if (out / name).exists() and not (out / name / MANIFEST_FILE).exists():
            raise StorageError(f"{str(out / name)!r} is not a peer's result", "move it away")
    if find_newer_result(trained, out) is not None:
        parts = (out / name for name in (ADAPTER_FOLDER, MODELFILE, MODEL_FOLDER, BEST_FOLDER))
        yield from filter(Path.exists, parts)
        return
    stamp = Stamp(run_id(trained.config).hex(), trained.rounds)
    _set_longer_aside(_locate_weights(trained, out), stamp)
    remove_folder(out / BEST_FOLDER)
    if trained.base is not None:
        # The merged model goes first, or a kill could leave it beside a newer adapter.
        remove_folder(out / MODEL_FOLDER)
        with suppress(OSError):  # the adapter's write reports a directory that cannot be changed
            (out / MODELFILE).unlink()
        _link(trained.newest, out / ADAPTER_FOLDER, stamp)
        yield out / ADAPTER_FOLDER
    is_large = count_parameters(without_adapter(trained.config.model)) >= _LARGE_PARAMETERS
    is_over = trained.is_finished or trained.failure is not None
    has_model = trained.base is None or (merges and (is_over or not is_large))
    if has_model:
        if trained.base is None:
            _link(trained.newest, out / MODEL_FOLDER, stamp)
        else:
            _merge(trained.newest, trained.base, out / MODEL_FOLDER, on_progress)
            _write_stamp(out / MODEL_FOLDER, stamp)
        if trained.config.model.pretrained.config:
            write_atomically(out / MODELFILE, make_modelfile(out / MODEL_FOLDER).encode())
            yield out / MODELFILE
        yield out / MODEL_FOLDER
    if trained.best is not None:
        if trained.base is not None and merges and not is_large:
            _merge(trained.best, trained.base, out / BEST_FOLDER, on_progress)
            _write_stamp(out / BEST_FOLDER, find_stamp(trained.best))
        else:
            _link(trained.best, out / BEST_FOLDER, None)
        yield out / BEST_FOLDER


def find_newer_result(trained: TrainedModel, out: Path) -> int | None:
    """Return the round count of the result in `out` if it is newer and must stay; else None.

    A peer that stops while it catches up may have only an older checkpoint than at its last stop.
    """
    stored = _read_stamp(_locate_weights(trained, out))
    if stored is None or stored.run != run_id(trained.config).hex():
        return None
    # A result with fewer rounds may still replace the stored one if a rewind has undone the stored
    # rounds, or if the run is over.
    is_undone = any(rewind.to_round < stored.rounds <= rewind.round for rewind in trained.rewinds)
    if is_undone or trained.is_finished or trained.failure is not None:
        return None
    return stored.rounds if stored.rounds > trained.rounds else None


def _set_longer_aside(weights: Path, new: Stamp) -> None:
    """Keep the result of another run, such as a predecessor, that was trained for more rounds."""
    stored = _read_stamp(weights)
    if stored is None or stored.run == new.run or stored.rounds <= new.rounds:
        return
    aside = weights.with_name(f"{weights.name}-{stored.run[:8]}-round-{stored.rounds}")
    _link(weights, aside, stored)
    _log.info("an earlier run's result has more rounds, and is kept", path=str(aside))


def _locate_weights(trained: TrainedModel, out: Path) -> Path:
    return out / (MODEL_FOLDER if trained.base is None else ADAPTER_FOLDER)


def find_stamp(folder: Path) -> Stamp | None:
    """Return the run and the rounds that an untrusted model claims to be the result of, if any."""
    manifest = read_manifest(folder)
    if manifest is not None and manifest.origin is not None:
        return Stamp(manifest.origin.run_id.hex(), manifest.origin.param_round)
    if (folder / _STAMP_FILE).exists():
        match read_json_object(folder / _STAMP_FILE, _MAX_STAMP_BYTES):
            case {"run": str(run), "rounds": int(rounds)} if run.isalnum():
                return Stamp(run, rounds)
    return None


def _write_stamp(folder: Path, stamp: Stamp | None) -> None:
    if stamp is not None:
        write_atomically(folder / _STAMP_FILE, json.dumps(asdict(stamp)).encode())


def _read_stamp(weights: Path) -> Stamp | None:
    restore_folder(weights)
    return read_record(Stamp, weights / _STAMP_FILE)


def make_modelfile(model: Path) -> str:
    """Return Ollama's recipe for a model directory beside it.

    Ollama replaces the chat template by its own, which lacks the default system message that the
    model was trained with, so the recipe states that message. It comes from an untrusted template,
    and is left out if it could escape from its quotes.
    """
    system = _find_system_message(model) if has_chat_template(read_tokenizer_files(model)) else ""
    is_safe = system and is_printable(system) and '"' not in system
    return f"FROM ./{model.name}\n" + (f'SYSTEM """{system}"""\n' if is_safe else "")


def _find_system_message(model: Path) -> str:
    """Return the text that the chat template puts where a system message would be."""
    template = ChatTemplate(model)
    question = {"role": "user", "content": "Hello"}
    try:
        plain = template.ask([question])
        marked = template.ask([{"role": "system", "content": _MARK}, question])
    except DataError:  # some templates refuse the role
        return ""
    before, mark, after = marked.partition(_MARK)
    is_default = mark and plain.startswith(before) and plain.endswith(after)
    return plain[len(before) : len(plain) - len(after)] if is_default else ""


def _link(checkpoint: Path, target: Path, stamp: Stamp | None) -> None:
    """Copy a checkpoint; the weights are hard-linked where the file system allows it."""
    with new_folder(target, replace=True) as partial:
        for path in checkpoint.iterdir():
            if path.suffix == ".safetensors":
                link_or_copy(path, partial / path.name)
            else:
                shutil.copyfile(path, partial / path.name)
        _write_stamp(partial, stamp)


def _merge(
    adapter: Path, base_folder: Path, target: Path, on_progress: Callable[[str], None]
) -> None:
    # These import torch, which takes seconds.
    from psyche_p2p.model.checkpoint.base_model import merge_adapter, write_merged
    from psyche_p2p.model.checkpoint.reader import open_checkpoint

    base = open_checkpoint(base_folder)
    config, read = merge_adapter(adapter, base)
    write_merged(target, config, read, base, replace=True, adapter=adapter, on_progress=on_progress)
    if (readme := adapter / MODEL_CARD_FILE).exists():
        write_atomically(target / MODEL_CARD_FILE, as_merged(readme.read_text()).encode())
