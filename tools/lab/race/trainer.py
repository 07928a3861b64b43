"""The psyche-p2p trainer, paced to a given speed and with periodic checkpoints.

python -m lab.race.trainer FOLDER GRADIENT_S NOTE_EVERY_S IN OUT
"""

from __future__ import annotations

import sys
from pathlib import Path

from torch import Tensor

from lab.race.racer import pace
from lab.race.record import Recorder
from psyche_p2p.distill.loss import StudentLoss
from psyche_p2p.train import __main__ as train
from psyche_p2p.train import audit, trainer
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ipc.messages import Applied, Apply, Train, Trained
from psyche_p2p.train.trainer import Trainer


class PacedGradients(GradientAccumulator):
    """A gradient accumulator paced to the emulated machine, for training and audits alike."""

    gradient_s: float

    def compute(
        self,
        round_index: int,
        tokens_bt: Tensor,
        loss: StudentLoss | None = None,
        *,
        predicted: int | None = None,
    ) -> float:
        with pace(self.gradient_s):
            return super().compute(round_index, tokens_bt, loss, predicted=predicted)


class RacingTrainer(Trainer):
    """The production trainer, plus checkpoints of the master weights."""

    folder: Path
    note_every_s: float
    _recorder: Recorder | None = None

    def train(self, command: Train) -> Trained:
        if self._recorder is None:
            self._recorder = Recorder(self.folder, self.note_every_s)
        return super().train(command)

    def apply(self, command: Apply) -> Applied:
        applied = super().apply(command)
        if self._recorder is not None:
            self._recorder.note(
                command.round + 1,
                self._state.optimizer.masters,
                is_last=command.round + 1 == self._state.config.run.total_rounds,
            )
        return applied


def main() -> int:
    folder, gradient_s, every_s = (sys.argv.pop(1) for _ in range(3))
    RacingTrainer.folder, RacingTrainer.note_every_s = Path(folder), float(every_s)
    PacedGradients.gradient_s = float(gradient_s)
    setattr(train, "Trainer", RacingTrainer)  # noqa: B010 - it is not exported
    for module in (trainer, audit):
        setattr(module, "GradientAccumulator", PacedGradients)  # noqa: B010
    return train.main()


if __name__ == "__main__":
    sys.exit(main())
