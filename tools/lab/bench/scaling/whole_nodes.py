"""A cell of `tools/bench utilization` on whole virtual nodes, with real downloads and audits."""

from lab.bench.figures import Result
from lab.virtual.scaled import ENTROPY_RATIO, EVEN_MODEL, scale_up
from lab.virtual.scenes import tiny_run
from lab.virtual.trainer import Device
from lab.virtual.world import World, open_world
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.verification.history import read_lineage

TINY_MODELS = {
    16: (),
    32: ("model.num_layers=4", "model.hidden_size=32", "model.intermediate_size=256"),
}
"""For each number of peers, the changes to `EVEN_MODEL` that keep its shards about equal."""
_REPLAY_FACTOR = 1.6
"""A replay is not compiled."""
PREDICT_NS = 4.5 + 16 / 12
"""The GPU's idle time for each parameter in a round with early steps.

One core predicts the weights, as measured. Loading them, and moving the early steps to the host and
back, takes 16 bytes at an estimated 12 GB/s.
"""
_SETTLING_ROUNDS = 3
"""Early steps begin in the fourth round."""
_STEADY_ROUNDS = 4
"""These include one evaluation of the preset."""


def _shrink(config: RunConfig, peers: int) -> RunConfig:
    """Return a tiny run with the same settings and rounds, and a sample per peer and local step."""
    tiny = tiny_run(*EVEN_MODEL, *TINY_MODELS.get(peers, ()))
    batch = peers * config.optimizer.local_steps
    rounds = config.run.total_tokens // config.round_tokens
    sections = ("rounds", "optimizer", "committee", "checkpoint")
    alike = tiny.model_copy(update={name: getattr(config, name) for name in sections})
    sizes = {
        "rounds.global_batch_size": batch,
        "run.total_tokens": rounds * batch * tiny.data.sequence_length,
        "schedule.learning_rate": config.schedule.learning_rate,
    }
    return with_changes(alike, sizes)


def fit_device(device: Device, config: RunConfig, measured: Measurement, scale: float) -> None:
    """Give a virtual GPU the times of a measured one, in a run that has `scale` times less data."""
    device.step_s = measured.step_s
    device.replay_factor = _REPLAY_FACTOR
    device.weights_s = measured.apply_s
    device.predict_s = PREDICT_NS * count_parameters(config.model) / 1e9
    device.evaluation_share /= scale  # the held-out set does not shrink with the batch


def _count_unarchived(world: World) -> int:
    """Count the closed rounds of which the world's archive lacks an update."""
    (run,) = read_lineage(world.folder / "archive", None)
    archived = sum(
        all(run.archive.locate("updates", blob.blob_hash).exists() for blob in each.closed.accepted)
        for each in run.list_rounds()
    )
    return len(world.rounds) - archived


def measure_whole_nodes(
    config: RunConfig, measured: Measurement, peers: int, seed: int, *, has_archive: bool = False
) -> Result:
    """Return a planned run's utilization, and a peer's upload in bits per parameter.

    With `has_archive`, a witness on a connection like the trainers' keeps an archive.
    """
    tiny = _shrink(config, peers)
    parameters = count_parameters(config.model)
    tokens_per_s = tiny.round_tokens / (config.rounds.global_batch_size * measured.sample_s)
    with open_world(seed) as world, scale_up(world, tiny, ENTROPY_RATIO * parameters) as scaled:
        machines = [scaled.add(tokens_per_s=tokens_per_s) for _ in range(peers)]
        for machine in machines:
            fit_device(machine.device, config, measured, config.round_tokens / tiny.round_tokens)
        if has_archive:
            scaled.add(None, tokens_per_s=tokens_per_s, archive=world.folder / "archive")
        world.start_run(tiny)

        def read_counters(rounds: int) -> tuple[float, int, int]:
            world.until_round(rounds - 1)
            sent_bytes = sum(machine.link.sent_bytes for machine in machines)
            return world.now_s, world.rounds[rounds - 1].tokens, sent_bytes

        first = read_counters(_SETTLING_ROUNDS)
        last = read_counters(_SETTLING_ROUNDS + _STEADY_ROUNDS)
        unarchived = _count_unarchived(world) if has_archive else len(world.rounds)
    seconds, tokens, sent_bytes = (end - start for start, end in zip(first, last, strict=True))
    return {
        "utilization": tokens / seconds / (peers * tokens_per_s),
        "upload": 8 * sent_bytes / (_STEADY_ROUNDS * peers * parameters),
        "unarchived": unarchived,
    }
