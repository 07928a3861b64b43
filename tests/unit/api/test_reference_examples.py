"""Every entry of the Python reference has an example that runs.

Whatever would start a peer, download a model or need a run is replaced by a mock with the real
signature.
"""

import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import create_autospec

import pytest

import psyche_p2p
from psyche_p2p.api.status import report_run
from tests.support.coordinator.world import make_config
from tests.support.model.chat_model import write_chat_model
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow  # imports transformers


def make_offline_api() -> SimpleNamespace:
    api = SimpleNamespace(**{name: getattr(psyche_p2p, name) for name in psyche_p2p.__all__})
    for name in ("create_run", "train", "join", "Run", "verify"):
        setattr(api, name, create_autospec(getattr(api, name)))
    api.train.return_value = psyche_p2p.Result(heldout_losses={0: 2.5})
    api.join.return_value = api.train.return_value
    api.verify.return_value = psyche_p2p.Verification("verified")
    api.Run.return_value.status.return_value = report_run(make_config(), None, {})
    return api


def test_examples_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_chat_model(tmp_path / "my-run" / "model")
    api = make_offline_api()
    page = (ROOT / "docs" / "reference" / "python-api.md").read_text()
    _, *parts = re.split(r"(?m)^##+ `(.+)`$", page)
    entries = dict(zip(parts[::2], parts[1::2], strict=True))
    assert entries.keys() > set(psyche_p2p.__all__)
    for name, text in entries.items():
        example = re.search(r"```python\n(.*?)```", text, re.DOTALL)
        assert example is not None, f"{name} has no example"
        code = compile(example[1], f"the example of {name}", "exec")
        exec(code, {"psyche_p2p": api})
