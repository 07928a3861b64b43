"""The error tree: one line each, and documented exit codes."""

from psyche_p2p.common import errors
from psyche_p2p.common.errors import ExitCode, PsycheError, WireCode, WireError
from tests.support.paths import ROOT

DOCS = ROOT / "docs"


def test_every_error_is_in_the_drawn_tree() -> None:
    tree = errors.__doc__ or ""
    classes = [
        item for item in vars(errors).values()
        if isinstance(item, type) and issubclass(item, PsycheError)
    ]  # fmt: skip
    assert len(classes) > 8
    assert [item.__name__ for item in classes if item.__name__ not in tree] == []


def test_error_text_is_cause_and_remedy() -> None:
    assert str(PsycheError("it broke")) == "it broke"
    assert str(PsycheError("it broke", "repair it")) == "it broke; repair it"
    assert str(WireError(WireCode.WRONG_RUN, "another run")) == "wrong_run: another run"


def test_every_exit_code_is_documented() -> None:
    text = (DOCS / "reference" / "exit-codes.md").read_text()
    assert [code for code in ExitCode if f"| {code.value} | {code.name} |" not in text] == []


def test_every_wire_code_is_documented() -> None:
    text = (DOCS / "reference" / "protocol.md").read_text()
    assert [code for code in WireCode if f"`{code.value}`" not in text] == []
