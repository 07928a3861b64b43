"""A joiner takes the base model from its Hugging Face cache, and a hostile run gains nothing."""

import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.model.checkpoint.pretrained import find_revision
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.cached_model import link_cached_model
from psyche_p2p.node.permission.consent import obtain_consent
from psyche_p2p.node.permission.footprint import ModelFootprint, compute_footprint
from psyche_p2p.node.storage.home import Home
from psyche_p2p.training.pinned_files import download_model
from tests.support.data.web_server import Request, WebServer
from tests.support.node.builders import options_of
from tests.unit.node.test_consent import (
    PIN,
    TOKENS,
    Operator,
    make_owned,
    succeed,
)

NAME = "acme/model"
REVISION = "1" * 40
FIRST = "model-00001-of-00002.safetensors"
SECOND = "model-00002-of-00002.safetensors"
BASE = {"config.json": b"{}", FIRST: b"first", SECOND: b"second"}
TOKENIZER = {"tokenizer.json": b"vocabulary"}
UNPINNED = {"chat_template.jinja": b"a secret prompt", "notes.txt": b"secrets"}


def pin(files: dict[str, bytes]) -> tuple[str, ...]:
    return tuple(f"{name} {len(data)} {hash_bytes(data).hex()}" for name, data in files.items())


def make_run(
    base: dict[str, bytes] = BASE, tokenizer: dict[str, bytes] = TOKENIZER, name: str = NAME
) -> RunConfig:
    model = {
        "max_tier": 0,
        "pretrained": {"name": name, "revision": REVISION, "files": pin(tokenizer)},
        "lora": {"rank": 4, "files": pin(base)},
    }
    return make_owned(model=model, data=TOKENS | PIN | {"serve_to_peers": True})


@dataclass
class Joiner:
    """A machine with the model in its cache, and a hub that has it too."""

    options: PeerOptions
    snapshot: Path
    requests: list[Request]

    async def join(self, config: RunConfig, operator: Operator | None) -> ModelFootprint:
        """Consent, link and download, in the order of a peer and its trainer."""
        (base,) = (await obtain_consent(config, self.options, operator)).models
        link_cached_model(base.cached, self.locate_base(config))
        assert base.url is not None
        download_model(self.locate_base(config), base.pinned, base.url, self.options.allowed_hosts)
        return base

    def locate_base(self, config: RunConfig) -> Path:
        return Home(self.options.home).locate_run(run_id(config)).base

    def read_base(self, config: RunConfig) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.locate_base(config).iterdir()}


@pytest.fixture
def joiner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Joiner]:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    snapshot = tmp_path / "cache" / "models--acme--model" / "snapshots" / REVISION
    published = tmp_path / "hub" / NAME / "resolve" / REVISION
    for folder in (snapshot, published, tmp_path / "home"):
        folder.mkdir(parents=True)
    for name, data in (BASE | TOKENIZER | UNPINNED).items():
        (snapshot / name).write_bytes(data)
        (published / name).write_bytes(data)
    requests: list[Request] = []

    def respond(request: Request) -> None:
        requests.append(request)
        request.answer_honestly()

    hub = WebServer(tmp_path / "hub", respond)
    options = options_of(tmp_path / "home", tier=Tier(0), assume_yes=False)
    options = replace(options, hub=hub.address.rstrip("/"), allowed_hosts=(hub.host,))
    yield Joiner(options, snapshot, requests)
    hub.close()


@pytest.mark.parametrize("revision", [REVISION, "2" * 40], ids=["pinned", "same weights"])
async def test_cached_model_costs_no_download_and_only_its_pinned_files_are_used(
    joiner: Joiner, revision: str
) -> None:
    assert find_revision(joiner.snapshot.rename(joiner.snapshot.with_name(revision))) == revision
    config, operator = make_run(), Operator(agrees=True)
    footprint = await joiner.join(config, operator)
    assert (footprint.download_bytes, joiner.requests) == (0, [])
    assert joiner.read_base(config) == BASE | TOKENIZER
    assert "reads:    acme/model in your Hugging Face cache" in operator.questions[0]
    assert "base model" not in operator.questions[0], "it is neither downloaded nor served"


async def test_cached_model_needs_neither_hub_nor_peers(joiner: Joiner) -> None:
    config = succeed(make_run(), {"data.serve_to_peers": False})
    options = replace(joiner.options, hub="", data_dir=Path("/tokens"), run_file=Path("run.toml"))
    with pytest.raises(ConfigError, match="needs your consent"):  # a run file may be a stranger's
        await obtain_consent(config, options, None)
    assert (await obtain_consent(config, options, Operator(agrees=True))).models[0].cached


async def test_cached_model_is_served_only_with_share_base(joiner: Joiner) -> None:
    config = make_run()
    assert not (await joiner.join(config, Operator(agrees=True))).is_served
    assert not (await joiner.join(config, None)).is_served, "links are no downloads"
    joiner.options = replace(joiner.options, share_base=True)
    assert (await joiner.join(config, None)).is_served


async def test_other_tokenizer_comes_from_the_pinned_revision_without_a_token(
    joiner: Joiner,
) -> None:
    (joiner.snapshot / "tokenizer.json").write_bytes(b"my own one")
    config = make_run()
    footprint = await joiner.join(config, Operator(agrees=True))
    assert footprint.download_bytes == len(TOKENIZER["tokenizer.json"])
    assert joiner.read_base(config) == BASE | TOKENIZER
    (request,) = joiner.requests
    assert request.name == f"{NAME}/resolve/{REVISION}/tokenizer.json"
    assert "hf_secret" not in str(request.headers)


@pytest.mark.parametrize(
    "guess",
    [
        make_run(base={"config.json": b"{}"}),
        make_run(base={"config.json": b"{}", FIRST: b"first"}),
        make_run(base=BASE | {SECOND: b"guess!"}),
        make_run(name="acme--model"),
        make_run(name=""),
    ],
    ids=["config", "one shard", "right sizes", "alias", "no name"],
)
async def test_guess_at_a_private_model_finds_what_an_empty_cache_gives(
    joiner: Joiner, guess: RunConfig
) -> None:
    footprint = await obtain_consent(guess, joiner.options, Operator(agrees=True))
    assert footprint == compute_footprint(guess, joiner.options)


@pytest.mark.parametrize("name", ["../model", "/root/model", "acme/../../model", "~/model"])
def test_model_name_cannot_be_a_path(name: str) -> None:
    with pytest.raises((ConfigError, ValueError), match="name"):
        make_run(name=name)


@pytest.mark.slow
async def test_successor_uses_the_cache_for_a_model_that_was_accepted(joiner: Joiner) -> None:
    config = make_run()
    accepted = await joiner.join(config, Operator(agrees=True))
    assert accepted.cached is not None
    assert (await joiner.join(succeed(config, {}), None)).cached == accepted.cached


@pytest.mark.slow
async def test_successor_is_not_stopped_by_a_model_that_was_cached_meanwhile(
    joiner: Joiner,
) -> None:
    config = make_run()
    hidden = joiner.snapshot.rename(joiner.snapshot.parents[2] / "elsewhere")
    assert (await joiner.join(config, Operator(agrees=True))).is_served
    hidden.rename(joiner.snapshot)
    for run in (config, succeed(config, {})):
        assert (await joiner.join(run, None)).cached is None


@pytest.mark.slow
async def test_links_are_not_left_to_be_served_as_downloads(joiner: Joiner) -> None:
    config = make_run()
    await joiner.join(config, Operator(agrees=True))
    shutil.copy(joiner.snapshot / FIRST, joiner.snapshot / "model-extra.safetensors")
    footprint = await joiner.join(config, Operator(agrees=True))
    assert footprint.is_served
    assert not any(path.is_symlink() for path in joiner.locate_base(config).iterdir())
