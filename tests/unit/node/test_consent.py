"""A run's footprint is shown and accepted before anything of the run is written."""

import re
import shutil
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError, ModelError, StorageError
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.prepare.tokenizer_sandbox import count_sandbox_bytes
from psyche_p2p.model.spec.memory import estimate_bytes
from psyche_p2p.node.founding import sign_run
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.consent import describe_footprint, obtain_consent
from psyche_p2p.node.permission.disk import require_disk
from psyche_p2p.node.permission.footprint import compute_footprint, estimate_peer_bytes
from psyche_p2p.node.storage.home import Home
from psyche_p2p.wire.messages import InviteCode
from tests.support.coordinator.world import identity
from tests.support.data.fineweb_hub import pin_like_fineweb
from tests.support.node.builders import make_config, options_of

HASH = "ab" * 32
PIN = {"manifest": HASH, "size_bytes": 30_000_000}
HTTP = {"provider": "http", "mirrors": ("https://a.example/x/", "http://b.example:81/")}
TOKENS = {"provider": "tokens", "files": ("**/*.bin",)}
PARQUET = {"provider": "parquet", "files": ("*.parquet",)}
LORA = {
    "max_tier": 0,
    "pretrained": {"name": "stranger/huge"},
    "lora": {"rank": 4, "files": (f"model.safetensors 70000000 {HASH}",)},
}


class Operator:
    """Gives one answer to every question, and records the questions."""

    def __init__(self, *, agrees: bool) -> None:
        self._agrees = agrees
        self.questions: list[str] = []

    async def __call__(self, question: str) -> str:
        self.questions.append(question)
        return "y" if self._agrees else "n"


@pytest.fixture
def options(tmp_path: Path) -> PeerOptions:
    return options_of(tmp_path, tier=Tier(0), assume_yes=False, hub="https://huggingface.co")


def mixture(*places: dict[str, Any]) -> dict[str, Any]:
    parts = tuple({"name": f"p{index}", "weight": 1} | place for index, place in enumerate(places))
    return {"provider": "mixture", "parts": parts, "manifest": HASH}


def is_untouched(options: PeerOptions) -> bool:
    return not any(options.home.iterdir())


async def test_question_shows_the_whole_footprint(options: PeerOptions) -> None:
    owner, operator = identity(1).peer_id, Operator(agrees=True)
    data = mixture(HTTP | PIN, PARQUET | PIN)
    config = make_config(run={"name": "friendly", "owner": owner}, model=LORA, data=data)
    await obtain_consent(config, replace(options, data_dir=Path("/datasets")), operator)
    (question,) = operator.questions
    for expected in (
        "run:      friendly",
        f"owner:    {owner}",
        "model:    stranger/huge, 1.1 million parameters, LoRA of rank 4",
        "a.example, b.example:81, huggingface.co; redirects may lead to *.huggingface.co, *.hf.co",
        "up to 100 MB",
        "base model 70 MB, data 30 MB",
        f"(limit: 18 GB) in {options.home}",
        "GB (--max-disk); with little space, this peer audits only recent work",
        "MB on a CPU, and more for audits (--max-memory)",
        "reads:    *.parquet in /datasets",
    ):
        assert expected in question


@pytest.mark.parametrize(
    ("rounds", "disk"),
    [(20, r"up to \d\d\d MB with 2 trainers \(limit: 17 GB\)"), (20_000, "up to 17 GB")],
)
async def test_only_a_short_run_has_an_estimate_of_its_disk_use(
    options: PeerOptions, rounds: int, disk: str
) -> None:
    operator = Operator(agrees=True)
    config = make_config(run={"total_rounds": rounds})
    await obtain_consent(config, options, operator)
    assert re.search(f"disk: +{disk} in ", operator.questions[0])


async def test_operator_is_asked_again_only_for_more(options: PeerOptions) -> None:
    config, operator = make_config(data=mixture(HTTP | PIN, TOKENS | PIN)), Operator(agrees=True)
    steps: list[tuple[dict[str, Any], int]] = [
        ({"tier": None}, 1),
        ({"tier": None}, 1),
        ({}, 2),
        ({"tier": Tier(1)}, 2),
        ({"data_dir": Path("/datasets")}, 3),
        ({"tier": None}, 3),
    ]
    for changes, question_count in steps:
        await obtain_consent(config, replace(options, **changes), operator)
        assert len(operator.questions) == question_count, changes
    await obtain_consent(config, options, None)  # a service needs no --yes from now on
    await obtain_consent(make_config(), options, operator)
    assert len(operator.questions) == 4


async def test_without_consent_nothing_is_written(options: PeerOptions) -> None:
    with pytest.raises(ConfigError, match="you declined the run"):
        await obtain_consent(make_config(), options, Operator(agrees=False))
    with pytest.raises(ConfigError, match=r"no terminal for the prompt; .* add --yes"):
        await obtain_consent(make_config(), options, None)
    assert is_untouched(options)
    await obtain_consent(make_config(), replace(options, assume_yes=True), Operator(agrees=False))
    assert not is_untouched(options)


async def test_founder_is_asked_to_start_and_not_to_join(options: PeerOptions) -> None:
    founder = replace(options, run_file=Path("run.toml"), bootstrap=())
    operator = Operator(agrees=True)
    await obtain_consent(make_config(data=HTTP | PIN), founder, operator)
    assert operator.questions[0].endswith("Start this run? [y/N] ")
    assert "download: " in operator.questions[0]
    assert "weights" not in operator.questions[0]


async def test_run_file_needs_consent_only_for_web_servers(options: PeerOptions) -> None:
    founder = replace(options, run_file=Path("run.toml"))
    await obtain_consent(make_config(), founder, None)
    for config in (make_config(data=HTTP | PIN), make_config(model=LORA)):
        with pytest.raises(ConfigError, match="needs your consent"):
            await obtain_consent(config, founder, None)


@pytest.mark.parametrize(
    "sections",
    [
        {"data": HTTP | PIN | {"size_bytes": 1 << 52}},
        {"data": TOKENS | PIN | {"size_bytes": 1 << 52, "serve_to_peers": True}},
        {"data": mixture(HTTP | PIN, HTTP | PIN | {"size_bytes": 1 << 52})},
        {"model": LORA | {"lora": {"rank": 1, "files": (f"config.json {1 << 52} {HASH}",)}}},
        {"model": {"hidden_size": 1 << 20, "num_layers": 1024}},
    ],
)
async def test_download_larger_than_the_disk_is_refused(
    options: PeerOptions, sections: dict[str, Any]
) -> None:
    with pytest.raises(StorageError, match=r"^run nano needs .* GB, .* free; .* --home$"):
        await obtain_consent(make_config(**sections), replace(options, assume_yes=True), None)
    assert is_untouched(options)


def pretend_free(monkeypatch: pytest.MonkeyPatch, free_bytes: float) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=int(free_bytes)))


async def test_downloaded_data_needs_no_space_again(
    options: PeerOptions, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_config(data=HTTP | PIN | {"size_bytes": 3 << 20})
    operator = Operator(agrees=True)
    needed_bytes = require_disk(config, options, compute_footprint(config, options))
    pretend_free(monkeypatch, needed_bytes - (1 << 20))
    data = Home(options.home).run_folder(run_id(config)).data
    data.mkdir()
    with (data / "a.bin").open("wb") as file:
        file.truncate(3 << 20)
    with pytest.raises(StorageError):
        await obtain_consent(config, options, operator)
    (data / "a.bin").write_bytes(b"x" * (2 << 20))
    await obtain_consent(config, options, operator)
    pretend_free(monkeypatch, 1 << 20)
    await obtain_consent(config, options, None)  # a member's restart is not refused here


@pytest.mark.parametrize(
    ("free_gb", "limit_gb", "fits"),
    [(25, 0, False), (35, 0, True), (25, 50, False), (35, 50, True)],
)
def test_disk_that_the_community_preset_would_fill_is_refused(
    options: PeerOptions, monkeypatch: pytest.MonkeyPatch, free_gb: int, limit_gb: int, fits: bool
) -> None:
    """Its tokens and one snapshot take only 22 GB."""
    pins = {"data.manifest": HASH, "data.size_bytes": 20_700_000_000}
    config = with_changes(load_run_config(Path("fineweb-124m")), pins)
    options = replace(options, max_disk_bytes=limit_gb * 10**9)
    pretend_free(monkeypatch, free_gb * 1e9)
    with nullcontext() if fits else pytest.raises(StorageError, match="--home"):
        require_disk(config, options, compute_footprint(config, options))


@pytest.mark.parametrize("tier", [0, None], ids=["trainer", "witness"])
async def test_limit_below_the_least_is_refused_with_a_figure_that_is_accepted(
    options: PeerOptions, tier: Tier | None
) -> None:
    config = make_config(data=HTTP | PIN)
    options = replace(options, tier=tier)
    with pytest.raises(StorageError, match="needs at least") as refusal:
        await obtain_consent(config, replace(options, max_disk_bytes=10**8), Operator(agrees=True))
    assert is_untouched(options)
    (figure,) = re.findall(r"--max-disk (\S+) or more", str(refusal.value))
    least_bytes = round(float(figure) * 1e9)
    footprint = compute_footprint(config, replace(options, max_disk_bytes=least_bytes))
    assert footprint.disk_bytes == least_bytes
    with pytest.raises(StorageError):
        compute_footprint(config, replace(options, max_disk_bytes=least_bytes - 10**6 - 1))


@pytest.mark.parametrize(
    ("data", "missing"),
    [
        (TOKENS | {"serve_to_peers": True}, "manifest"),
        (TOKENS, "manifest"),  # updates would leak the files, without any being served
        (PARQUET, "manifest"),
        (HTTP, "manifest"),
        (mixture({"provider": "builtin"}, TOKENS), "manifest"),
        (mixture(HTTP | PIN, PARQUET), "manifest"),
        (HTTP | {"manifest": HASH}, "size_bytes"),
        (mixture(HTTP | {"manifest": HASH}), "size_bytes"),
        (TOKENS | {"serve_to_peers": True, "manifest": HASH}, "size_bytes"),
    ],
)
async def test_unpinned_data_is_refused_whatever_the_operator_allows(
    options: PeerOptions, data: dict[str, Any], missing: str
) -> None:
    willing = replace(options, data_dir=Path("/datasets"), share_data=True, assume_yes=True)
    with pytest.raises(ConfigError, match=f"does not pin its .* data: {missing} is not set"):
        await obtain_consent(make_config(data=data), willing, None)
    assert is_untouched(options)


def test_base_model_without_a_source_is_refused(options: PeerOptions) -> None:
    config: RunConfig = make_config(model=LORA)
    with pytest.raises(ModelError, match="give the model's directory with --base"):
        compute_footprint(config, replace(options, hub=""))
    assert compute_footprint(config, replace(options, base="mine")).hosts.public == ()


def test_memory_shown_is_the_trainers_and_the_nodes(options: PeerOptions) -> None:
    config = make_config(model={"hidden_size": 2048, "intermediate_size": 8192, "num_layers": 16})
    shown = compute_footprint(config, options).memory_bytes
    assert 0 < shown - estimate_bytes(config, Tier(0), micro_batch=1) < 7e9
    assert compute_footprint(config, replace(options, max_memory_bytes=10**9)).memory_bytes == 10**9


@pytest.mark.parametrize(
    ("tier", "expected"),
    [(0, "needs 12 GB of RAM, including audits"), (None, "1.5 GB, and 4.7 GB while it recomputes")],
)
def test_question_states_the_ram_of_a_gpu_peer_and_of_a_witness(
    options: PeerOptions, tier: Tier | None, expected: str
) -> None:
    config = pin_like_fineweb(load_run_config(Path("fineweb-600m")))
    options = replace(options, tier=tier)
    lines = describe_footprint(config, options, compute_footprint(config, options))
    assert expected in "\n".join(lines)


def test_footprint_counts_the_tokenizer_in_every_checkpoint(options: PeerOptions) -> None:
    plain, large = make_config(), {"files": (f"tokenizer.json {10**8} {'0' * 64}",)}
    pretrained = plain.model.pretrained.model_copy(update=large)
    config = plain.model_copy(
        update={"model": plain.model.model_copy(update={"pretrained": pretrained})}
    )
    without = compute_footprint(plain, options, is_founder=True)
    footprint = compute_footprint(config, options, is_founder=True)
    assert footprint.disk_bytes - without.disk_bytes > config.checkpoint.keep * 10**8
    assert footprint.memory_bytes - without.memory_bytes == count_sandbox_bytes(10**8)
    planned_bytes = estimate_peer_bytes(config, Tier(0), options.micro_batch)
    assert footprint.memory_bytes == planned_bytes, "run create states the same figure"


def test_only_the_founder_and_peers_that_ask_have_room_for_several_checkpoints(
    options: PeerOptions,
) -> None:
    config = make_config(checkpoint={"keep": 3})
    volunteer = compute_footprint(config, options)
    assert not volunteer.saves_checkpoints
    for footprint in (
        compute_footprint(config, options, is_founder=True),
        compute_footprint(config, replace(options, saves_checkpoints=True)),
        compute_footprint(config, replace(options, upload="me/model")),
    ):
        assert footprint.saves_checkpoints
        assert footprint.checkpoint_bytes == 5 * volunteer.checkpoint_bytes


OWNER = identity(1)
LARGER = {"model.num_layers": 8}


def make_owned(**sections: Any) -> RunConfig:
    config = make_config(run={"owner": OWNER.peer_id}, **sections)
    return sign_run(config, OWNER)


def succeed(earlier: RunConfig, changes: dict[str, Any], number: int = 1) -> RunConfig:
    resume = {
        "run.founder": OWNER.peer_id,
        "run.nonce": f"{number:012x}{0:020}",
        "resume.run": run_id(earlier).hex(),
        "resume.first_run": earlier.resume.first_run or run_id(earlier).hex(),
        "resume.param_root": HASH,
    }
    return sign_run(with_changes(earlier, resume | changes), OWNER)


async def test_consent_carries_over_to_successors_that_take_no_more(options: PeerOptions) -> None:
    first = make_owned(data=HTTP | PIN)
    await obtain_consent(first, options, Operator(agrees=True))
    smaller = succeed(first, {"data.size_bytes": 1000})
    await obtain_consent(smaller, options, None)
    missed = succeed(smaller, {"data.size_bytes": PIN["size_bytes"]}, number=2)
    await obtain_consent(succeed(missed, {}, number=3), options, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "changes", "excess"),
    [
        (HTTP, LARGER, "more parameters, more memory, more disk, more download"),
        (HTTP, {"data.size_bytes": 30_000_001}, "more disk, more download"),
        (HTTP, {"checkpoint.keep": 50}, "more disk"),
        (HTTP, {"data.mirrors": ["https://c.example/"]}, "contact c.example"),
        (TOKENS, {"data.files": ["secret/*.bin"]}, "read 'secret/*.bin'"),
        (TOKENS, {"data.manifest": "cd" * 32}, "read '**/*.bin' with hash cdcd"),
        (TOKENS, {"data.serve_to_peers": True}, "serve the data"),
    ],
)
async def test_successor_that_takes_more_asks_despite_yes(
    options: PeerOptions, data: dict[str, Any], changes: dict[str, Any], excess: str
) -> None:
    willing = replace(options, assume_yes=True, data_dir=Path("/datasets"), share_data=True)
    willing = replace(willing, saves_checkpoints=True)
    first = make_owned(data=data | PIN)
    await obtain_consent(first, willing, None)
    later = succeed(first, changes)
    operator = Operator(agrees=False)
    with pytest.raises(ConfigError, match="you declined"):
        await obtain_consent(later, willing, operator)
    assert f"what you accepted for the previous run: {excess}" in operator.questions[0]
    code = InviteCode(run_id(later), (), None, None)
    await obtain_consent(later, replace(willing, invite_code=code), None)


async def test_witness_is_asked_about_a_larger_model(options: PeerOptions) -> None:
    witness = replace(options, tier=None, assume_yes=True)
    await obtain_consent(make_owned(), witness, None)
    with pytest.raises(ConfigError, match="needs your consent"):
        await obtain_consent(succeed(make_owned(), LARGER), witness, None)


async def test_consent_carries_over_to_no_other_run(options: PeerOptions) -> None:
    accepted = succeed(make_owned(), {}, number=5)
    await obtain_consent(accepted, options, Operator(agrees=True))
    member = identity(2)
    forged = sign_run(succeed(accepted, {}, number=6), member)
    members_own = sign_run(succeed(accepted, {"run.owner": member.peer_id}, number=6), member)
    older = succeed(make_owned(), {}, number=4)
    unrelated = succeed(make_owned(checkpoint={"keep": 1}), {}, number=6)
    for other in (forged, members_own, older, unrelated):
        with pytest.raises(ConfigError, match="needs your consent"):
            await obtain_consent(other, options, None)
