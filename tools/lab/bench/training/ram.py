"""Measure the RAM of all processes of a pre-training peer that audits, and extrapolate it to 1B.

A full peer and a helper train `llama-100m` on a few short samples, until the full peer has audited
the helper. Their GPUs are simulated, and take no RAM. Muon's momentum is in RAM, and the audit
pauses for the peer's own rounds and replays in both precisions. Mapped files are not counted.

A second run with a tiny model gives the part that does not grow. --max-memory gives each peer the
RAM per parameter that a PC of 32 GB has for Llama 3.2 1B.
"""

import shlex
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import click

from lab.bench.figures import Figure, Result, print_figures, remember, result_options
from lab.bench.network import bench_folder, follow, last_round
from lab.gpu.plug import why_unavailable
from lab.localnet.network import LocalNetwork
from lab.localnet.options import stop_on_signals
from lab.localnet.peer import end_all
from lab.localnet.plan import Plan, make_run_config
from lab.processes import count_private_bytes
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ExitCode, LocalError, ResourceError
from psyche_p2p.common.events import Audited
from psyche_p2p.config import load_run_config
from psyche_p2p.model.spec.schema import count_parameters

_LLAMA_1B_PARAMETERS = 1_235_814_400
_MAX_GB = 26
_PC_GB = 32
_FIXED_GB = 0.8
"""The part of --max-memory that is for libraries, and so is not scaled with the model."""
_KINDS = ("full", "helper")
_ROUNDS = 4
"""Enough for a checkpoint and an evaluation."""
_STALL_S = 900.0
_CHANGES = (
    *("data.provider=builtin", "data.files=[]", "data.sequence_length=8"),
    *("rounds.global_batch_size=4", "rounds.equal_batches=true", "rounds.max_batch_growth=1"),
    *("optimizer.local_steps=2", "committee.audit_fraction=0.5"),
    *("checkpoint.every_rounds=3", "checkpoint.eval_samples=2"),
    "checkpoint.final_eval_samples=2",
)
_TINY = ("model.num_layers=1", "model.vocab_size=256", "model.intermediate_size=256")


@click.command(help=__doc__, epilog="Example: tools/bench ram --check")
@result_options
def bench(keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    if reason := why_unavailable():
        raise ResourceError(reason, "run it in the environment of tools/test, on Linux")
    stop_on_signals()
    with bench_folder(keep) as folder:
        return print_figures("ram", _list_figures(folder), as_json, check)


def _list_figures(folder: Path) -> Iterator[Figure]:
    tiny = remember(folder, "tiny", partial(_measure, folder / "tiny", _TINY))
    large = remember(folder, "100m", partial(_measure, folder / "100m", ()))
    for kind in _KINDS:
        slope = (large[kind] - tiny[kind]) / (large["parameters"] - tiny["parameters"])
        extrapolated = large[kind] + slope * (_LLAMA_1B_PARAMETERS - large["parameters"])
        yield Figure(f"{kind}.tiny", tiny[kind] / 1e9, "GB")
        yield Figure(f"{kind}.100M", large[kind] / 1e9, "GB")
        yield Figure(f"{kind}.1B", extrapolated / 1e9, "GB (extrapolated)", most=_MAX_GB)


def _measure(folder: Path, changes: tuple[str, ...]) -> Result:
    """Return the model's size, and each peer's highest memory, sampled ten times a second."""
    plan = Plan(tiers=(0, 0), helper_fractions=(0.0, 0.5), device="cuda")
    config = make_run_config(load_run_config(Path("llama-100m")), plan, None, _CHANGES + changes)
    parameters = count_parameters(config.model)
    limit_gb = _FIXED_GB + (_PC_GB - _FIXED_GB) * parameters / _LLAMA_1B_PARAMETERS
    trainer = shlex.join(module_command("lab.bench.training.ram_trainer"))
    options = ("--trainer-command", trainer, "--max-memory", str(limit_gb), "--no-compile")
    folder.mkdir()
    network = LocalNetwork(plan, config, folder, None, arguments={0: options, 1: options})
    full, helper = peers = network.assemble()
    peaks = dict.fromkeys(_KINDS, 0)

    def has_audited() -> bool:
        for kind, peer in zip(_KINDS, peers, strict=True):
            peaks[kind] = max(peaks[kind], count_private_bytes(peer.pid))
        audits = [event for event in full.tally.noted if isinstance(event, Audited)]
        if any(audit.distance is None for audit in audits):
            raise LocalError("the full peer could not audit", "see its log, with --keep")
        return bool(audits) and last_round(peers) >= _ROUNDS

    try:
        network.start(full)
        follow([full], lambda: bool(full.tally.addresses), _STALL_S)
        network.start(helper)
        follow(peers, has_audited, _STALL_S)
    finally:
        end_all(peers, grace_s=0.0)
        for peer in peers:
            peer.close()
    return {"parameters": parameters, **peaks}
