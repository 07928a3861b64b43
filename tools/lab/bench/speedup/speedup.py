"""The group of commands. Its parts load on demand, since some import transformers."""

import click

from psyche_p2p.cli import LazyCommand, LazyGroup

PARTS = {
    "first": "The README's command on 200 chats against SFTTrainer: answers, loss, time.",
    "peers": "The gain of 8 and 32 peers from the outer momentum and the decay.",
    "preset": "The recipe of fineweb-124m against an untuned one, and its helpers.",
}


@click.group(
    cls=LazyGroup,
    lazy={
        name: LazyCommand(f"lab.bench.speedup.{name}:{name}", text) for name, text in PARTS.items()
    },
    epilog="Example: tools/bench speedup peers --quick --check",
)
def bench() -> None:
    """Measure the time to equal held-out loss, against a tuned single machine."""
