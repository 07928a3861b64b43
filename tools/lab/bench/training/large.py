"""Fine-tune a model shaped as Llama 3.1 8B in NF4 on two real peers, on CPUs, and merge it.

The weights are random, and a sample has 32 tokens. The stages are a user's: create, start, join,
three rounds with a restart of the killed founder after the first, the last audits, the founder's
merge, and transformers opening the result. Both peers read one base directory. The machine must be
idle: if one peer seems twice as fast, it gets two samples, and the budget lasts only two rounds.

Each stage's time and peak memory are printed as it ends. Memory is the private memory of all of a
peer's processes, sampled ten times a second; mapped files do not count, since the kernel can drop
their pages. Only `merge.peak_rss` counts them, and is the kernel's own peak.

With --check, the exit code is 11 unless each peer stays within 8 GB and all files within 45 GB, the
peers agree on every root, an audit passes and none finds a difference, and the merged model is
whole and differs from the base. --quick takes Llama 3.2 1B, with 2.5 GB for each peer and 1.5 GB
for the merge.
"""

import math
import os
import re
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import click
import torch

from lab.bench.figures import Figure, print_figures
from lab.bench.network import bench_folder
from lab.bench.report import check_option
from lab.bench.training.random_llama import Llama, write_random_llama
from lab.localnet.options import stop_on_signals
from lab.localnet.peer import Peer, Tally
from lab.localnet.plan import PSYCHE_PEER
from lab.processes import count_private_bytes, take_peaks
from lab.text import read_speeches
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode, LocalError
from psyche_p2p.common.events import Audited
from psyche_p2p.common.files import FileStamp, stamp_file
from psyche_p2p.common.ids import PeerId
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.node.options import ADAPTER_FOLDER, MODEL_FOLDER

_GB = 1e9
_ROUNDS = 3
_BATCH = 2
"""One sample for each peer."""
_LENGTH = 32
_TEXT_BYTES = 256 * _LENGTH
_HELDOUT_FRACTION = 0.01
"""Two of the text's 256 samples."""
_CANARY = "Paris lies on the Seine."
"""One sample, in place of the built-in general text, which would cost as much as ten rounds."""
_INVITATION = re.compile(r"join (psyche:\S+)\s")
_LOCAL = ("--yes", "--listen", "127.0.0.1", "--no-lan", "--no-upnp", "--dashboard-port", "off")
_POLL_S = 0.1
_DISK_POLLS = 20
_LONGEST_STAGE_S = 3600.0
_SHOWN_LOG_LINES = 30


@dataclass(frozen=True, slots=True)
class Size:
    """A model, and the bounds of its run in GB."""

    llama: Llama
    memory_gb: float
    """Each peer's --max-memory. At 8B and at 1B, a part of the layers must be offloaded for it."""
    disk_gb: float
    merge_gb: float


SIZES = {
    "8b": Size(Llama(4096, 14336, 32, is_tied=False), memory_gb=8, disk_gb=45, merge_gb=8),
    "1b": Size(Llama(2048, 8192, 16, is_tied=True), memory_gb=2.5, disk_gb=9, merge_gb=1.5),
    "tiny": Size(
        Llama(128, 256, 2, is_tied=False, vocab_size=512), memory_gb=2, disk_gb=1, merge_gb=1.5
    ),
}


class Meter:
    """Samples the private memory of process trees, and a directory's size, on a thread."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.pids: dict[str, int] = {}
        """The root of each watched process tree, by name."""
        self.disk_bytes = 0
        """The largest size of the directory so far."""
        self._peaks: Counter[str] = Counter()
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._sample, name="meter")

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._is_over.set()
        self._thread.join()

    def take_peaks(self) -> dict[str, int]:
        """Return the highest memory, since the last call, of each tree that was alive."""
        peaks = self._peaks
        self._peaks = Counter()
        return {name: size for name, size in sorted(peaks.items()) if size}

    def _sample(self) -> None:
        polls = 0
        while not self._is_over.wait(_POLL_S):
            peaks = self._peaks
            for name, pid in dict(self.pids).items():
                peaks[name] = max(peaks[name], count_private_bytes(pid))
            polls += 1
            if polls % _DISK_POLLS == 0:
                self.disk_bytes = max(self.disk_bytes, count_disk_bytes(self._folder))


def count_disk_bytes(folder: Path) -> int:
    """Count the allocated bytes below a directory, and a file with several names once."""
    blocks = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):  # a peer has just renamed or deleted it
                status = Path(parent, name).lstat()
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


class Trial:
    """One run through the stages, with all of its files in one directory."""

    def __init__(self, folder: Path, size: Size, meter: Meter) -> None:
        self._size = size
        self._meter = meter
        self._base = folder / "base"
        self._run = folder / "run"
        self._text = folder / "text.txt"
        self._canary = folder / "canary.txt"
        self._creator = _make_peer(0, folder / "creator")
        self._founder = _make_peer(1, folder / "founder")
        self._joiner = _make_peer(2, folder / "joiner")
        self._processes = (self._creator, self._founder, self._joiner)
        self._stage_began_s = time.monotonic()

    def close(self) -> None:
        """Kill the processes that are left."""
        for process in self._processes:
            process.kill()
            process.close()

    def show_logs(self) -> None:
        """Print the end of every log, since the directory may be about to be deleted."""
        for process in self._processes:
            if process.log_path.exists():
                lines = process.log_path.read_text(errors="replace").splitlines()
                for line in lines[-_SHOWN_LOG_LINES:]:
                    click.echo(f"{process.home.name}: {line}", err=True)

    def play(self) -> Iterator[Figure]:
        """Go through the stages, and yield each one's figures as it ends."""
        write_random_llama(self._base, self._size.llama)
        self._text.write_bytes(read_speeches(range(2000, 2010))[:_TEXT_BYTES])
        self._canary.write_text(_CANARY)
        yield from self._end_stage("model")
        self._create()
        # `run create` has no --max-memory, so only the machine of the full size bounds it.
        yield from self._end_stage("create", most_gb=SIZES["8b"].memory_gb)
        yield from self._train()
        yield from self._judge_training()
        yield from self._merge()
        self._meter.pids["transformers"] = os.getpid()
        yield from judge_merged(self._run / MODEL_FOLDER, self._base)
        yield from self._end_stage("open", most_gb=math.inf)
        disk_bytes = max(self._meter.disk_bytes, count_disk_bytes(self._base.parent))
        yield Figure("disk", disk_bytes / _GB, "GB", most=self._size.disk_gb)
        yield from self._judge_result()

    def _create(self) -> None:
        settings = (
            f"--lora-rank 8 --quantization nf4 --machines 2 --batch-size {_BATCH} "
            f"--sequence-length {_LENGTH} --tokens {_ROUNDS * _BATCH * _LENGTH} "
            f"--set data.heldout_fraction={_HELDOUT_FRACTION}"
        )
        places = ("--from", str(self._base), "--data", str(self._text), "--out", str(self._run))
        self._start(self._creator, "run", "create", *places, *settings.split())
        self._wait(lambda: not self._creator.is_up)

    def _train(self) -> Iterator[Figure]:
        founder = self._founder
        self._start_peer(founder, "start", str(self._run), "--no-archive", "--no-replies")
        self._wait(lambda: bool(founder.tally.phase and self._find_invitation()))
        yield from self._end_stage("start")
        self._start_peer(self._joiner, "join", self._find_invitation(), "--base", str(self._base))
        self._wait(lambda: self._joiner.tally.has_trained)
        yield from self._end_stage("join")
        self._wait(lambda: len(founder.tally.accepted) >= 1)
        yield from self._end_stage("round_1")
        # Of two machines the founder decides, so the run waits for it and cannot end meanwhile.
        founder.kill()
        quantized = self._stamp_quantized()
        self._start_peer(founder, "start", str(self._run), "--no-archive", "--no-replies")
        self._wait(lambda: bool(founder.tally.phase))
        yield from self._end_stage("restart")
        self._wait(lambda: len(founder.tally.accepted) >= 2)
        yield from self._end_stage("round_2")
        yield Figure("restart.quantized_again", quantized != self._stamp_quantized(), most=0)
        self._wait(lambda: len(founder.tally.accepted) >= _ROUNDS)
        yield from self._end_stage("round_3")
        self._wait((self._run / ADAPTER_FOLDER).exists)
        yield from self._end_stage("audits")

    def _judge_training(self) -> Iterator[Figure]:
        accepted = self._founder.tally.accepted
        yield Figure("rounds", len(accepted), least=_ROUNDS)
        shared = [index for index, trainers in accepted.items() if len(trainers) == 2]
        yield Figure("rounds_of_both", len(shared), least=2)  # so also one after the restart

    def _merge(self) -> Iterator[Figure]:
        founder = self._founder
        take_peaks(founder.pid)  # forgets the peaks of training
        peak_bytes = 0

        def is_over() -> bool:
            nonlocal peak_bytes
            if founder.is_up:
                peak_bytes = max(peak_bytes, sum(take_peaks(founder.pid)))
            return not founder.is_up

        self._wait(is_over)
        yield from self._end_stage("merge")
        yield Figure("merge.peak_rss", peak_bytes / _GB, "GB", most=self._size.merge_gb)
        self._wait(lambda: not self._joiner.is_up)
        if not (self._run / MODEL_FOLDER).exists():
            raise LocalError("the founder has not merged its adapter", "see its log above")

    def _judge_result(self) -> Iterator[Figure]:
        tallies = (self._founder.tally, self._joiner.tally)
        last = len(self._founder.tally.accepted)
        yield Figure("peers_at_the_end", sum(last in tally.roots for tally in tallies), least=2)
        distinct = (
            len({tally.roots[index] for tally in tallies if index in tally.roots})
            for index in range(last + 1)
        )
        yield Figure("distinct_roots", max(distinct), most=1)
        yield Figure("roots_changed_by_restart", len(tallies[0].contradicted), most=0)
        noted = (event for tally in tallies for event in tally.noted)
        verdicts = Counter(event.verdict for event in noted if isinstance(event, Audited))
        yield Figure("audits.passed", verdicts["pass"], least=1)
        yield Figure("audits.abstained", verdicts["abstain"])
        yield Figure("audits.differed", verdicts["differ"] + verdicts["fail"], most=0)

    def _start_peer(self, peer: Peer, *words: str) -> None:
        threads = max(1, (os.cpu_count() or 1) // 2)
        limits = ("--max-memory", str(self._size.memory_gb), "--threads", str(threads))
        places = ("--home", str(peer.home), "--canary", str(self._canary))
        self._start(peer, *words, *places, *limits, *_LOCAL)

    def _start(self, process: Peer, *words: str) -> None:
        process.start((*PSYCHE_PEER, *words))
        self._meter.pids[process.home.name] = process.pid

    def _stamp_quantized(self) -> FileStamp:
        (path,) = self._founder.home.glob("runs/*/quantized/base.nf4")
        return stamp_file(path)

    def _find_invitation(self) -> str:
        found = _INVITATION.search(self._founder.log_path.read_text(errors="replace"))
        return "" if found is None else found[1]

    def _wait(self, is_done: Callable[[], bool]) -> None:
        """Follow the processes until `is_done()`. Raises LocalError if that can no longer be."""
        while not is_done():
            if not any(process.is_up for process in self._processes):
                raise LocalError(
                    "the peers have left before this stage's end", "see the logs above"
                )
            if time.monotonic() - self._stage_began_s > _LONGEST_STAGE_S:
                raise LocalError("this stage has taken an hour", "see the logs above")
            time.sleep(_POLL_S)
            for process in self._processes:
                if process.update() and process.exit_code:
                    cause = f"the {process.home.name} ended with exit code {process.exit_code}"
                    raise LocalError(cause, "see its log above")

    def _end_stage(self, stage: str, *, most_gb: float | None = None) -> Iterator[Figure]:
        now_s = time.monotonic()
        yield Figure(f"{stage}.time", now_s - self._stage_began_s, "s")
        self._stage_began_s = now_s
        most = self._size.memory_gb if most_gb is None else most_gb
        for name, size in self._meter.take_peaks().items():
            yield Figure(f"{stage}.memory.{name}", size / _GB, "GB", most=most)


def _make_peer(number: int, home: Path) -> Peer:
    return Peer(number, Tally(PeerId(""), 0, "trainer"), home)


@torch.no_grad()
def judge_merged(merged: Path, base: Path) -> Iterator[Figure]:
    """Open the merged model with transformers, in bf16, and predict one token."""
    from transformers import AutoModelForCausalLM

    model, report = AutoModelForCausalLM.from_pretrained(
        merged, dtype=torch.bfloat16, output_loading_info=True
    )
    yield Figure("merged.loading_problems", sum(map(len, report.values())), most=0)
    logits_btv = model(torch.tensor([[ord("A")]])).logits
    yield Figure("merged.logits_not_finite", int((~logits_btv.isfinite()).sum()), most=0)
    original = open_checkpoint(base)
    unchanged = 0
    for number, layer in enumerate(model.model.layers):
        weight = original.read_tensor(f"model.layers.{number}.self_attn.v_proj.weight")
        unchanged += torch.equal(layer.self_attn.v_proj.weight, weight)
    yield Figure("merged.layers_unchanged", unchanged, most=0)


@click.command(help=__doc__, epilog="Example: tools/bench large --quick --check")
@click.option("--quick", is_flag=True, help="A model shaped as Llama 3.2 1B.")
@click.option("--tiny", is_flag=True, hidden=True, help="A toy model, to test this benchmark.")
@click.option(
    "--keep", type=PATH, help="Keep models, state directories and logs in this new directory."
)
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(quick: bool, tiny: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    size = SIZES["1b" if quick else "8b"]
    if tiny:
        size = SIZES["tiny"]
    if keep is not None and keep.exists():
        raise click.UsageError(f"--keep {keep} exists already")
    stop_on_signals()
    with ExitStack() as stack:
        folder = stack.enter_context(bench_folder(keep)).absolute()
        if shutil.disk_usage(folder).free < size.disk_gb * _GB:
            cause = f"the disk of {str(folder)!r} has less than {size.disk_gb:g} GB free"
            raise LocalError(cause, "free some space, or choose another disk with TMPDIR or --keep")
        meter = Meter(folder)
        meter.start()
        stack.callback(meter.close)
        trial = stack.enter_context(closing(Trial(folder, size, meter)))
        try:
            return print_figures("large", trial.play(), as_json, check)
        except LocalError:
            trial.show_logs()
            raise
