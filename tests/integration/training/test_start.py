"""The modules that a trainer imports at start-up."""

import subprocess
import sys

import pytest


@pytest.mark.nightly
def test_making_a_model_does_not_load_the_compiler() -> None:
    code = (
        "import sys\n"
        "from psyche_p2p.model.nn.transformer import empty_model\n"
        "from tests.support.model.configs import tiny_config\n"
        "empty_model(tiny_config())\n"
        "print('torch._dynamo' in sys.modules)\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert result.stdout.strip() == "False"
