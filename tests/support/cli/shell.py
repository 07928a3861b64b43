"""Run CLI commands in the test process."""

import pytest

from psyche_p2p.cli.main import main


def run(*arguments: object) -> int:
    """Run `psyche-peer` with these arguments and return its exit code."""
    with pytest.raises(SystemExit) as stopped:
        main([str(argument) for argument in arguments])
    code = stopped.value.code
    assert isinstance(code, int)
    return code
