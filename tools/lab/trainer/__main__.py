"""The lab's trainer process: `python -m lab.trainer [OPTIONS] IN OUT`.

`TrainerOptions` describes the options. A stand-in does not import torch.
"""

import argparse
import gc
from collections.abc import Sequence
from pathlib import Path

from lab.trainer.options import TrainerOptions


def parse_options(arguments: Sequence[str] | None = None) -> TrainerOptions:
    """Parse a command line that `TrainerOptions.command` has built."""
    parser = argparse.ArgumentParser(
        "python -m lab.trainer", description=__doc__, argument_default=argparse.SUPPRESS
    )
    for name in ("--sample-s", "--step-s"):
        parser.add_argument(name, type=float)
    parser.add_argument("--attacks", type=Path)
    parser.add_argument("--stand-in", type=lambda word: word == "True")
    parser.add_argument("--precision", choices=("float32", "bfloat16"))
    parser.add_argument("pipes", nargs=2, type=int, help="the file descriptors IN and OUT")
    given = vars(parser.parse_args(arguments))
    del given["pipes"]  # the trainer reads them from sys.argv
    return TrainerOptions(**given)


def install(options: TrainerOptions) -> None:
    """Patch the shipped trainer's classes in this process."""
    from lab.trainer import bf16, byzantine, pacing

    if options.sample_s or options.step_s:
        pacing.install(options.sample_s, options.step_s)
    if options.precision:
        bf16.install(options.precision)
    if options.attacks:
        byzantine.install(options.attacks)


def main() -> None:
    options = parse_options()
    if options.stand_in:
        from lab.trainer.stand_in import serve

        serve(options.sample_s, options.step_s)
        return
    gc.disable()  # while torch is imported, as in the shipped trainer
    from psyche_p2p.training.__main__ import run_trainer

    install(options)
    run_trainer()


if __name__ == "__main__":
    main()
