"""Which files travel, what becomes of paths in arguments, and what a worker's folder keeps."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.launch.remote.arguments import read_arguments
from psyche_p2p.launch.remote.folder import WorkerFolder
from psyche_p2p.launch.remote.messages import Listing
from psyche_p2p.launch.script.environment import OWN_FOLDER_VARIABLE
from psyche_p2p.launch.script.second_device import OWN_OUTPUT, redirect_checkpoints
from tests.support.launch.remote.files import list_copied, select, write


def test_environments_outputs_and_secrets_stay(root: Path) -> None:
    needed = "data/rows.jsonl model/tokenizer.json model/added_tokens.json runs/__init__.py"
    write(root, needed)
    write(root, ".git/config .env prod.env hf_token.txt data/credentials.json secrets.yaml")
    write(root, "e/pyvenv.cfg c/conda-meta/x __pycache__/x wandb/x a/training_args.bin mine/x")
    write(root, "h/peer.key h/x new-home/x owner.key")
    assert list_copied(root, ". --report_to wandb --output_dir mine") == set(needed.split())


def test_named_inputs_travel_without_their_neighbours_and_keys(root: Path) -> None:
    write(root, "out/checkpoint-5/model out/checkpoint-9/model out/model .rows")
    write(root, "out/owner.key out/.env")
    assert list_copied(root, "--from out/checkpoint-5") == {"out/checkpoint-5/model"}
    assert list_copied(root, "--from=out data.path=.rows") == {
        "out/model",
        "out/checkpoint-5/model",
        "out/checkpoint-9/model",
        ".rows",
    }


@pytest.mark.parametrize("name", ["owner.key", "h", "h/x", "up", "alias", "deploy"])
def test_keys_and_homes_never_travel(root: Path, name: str) -> None:
    write(root, "owner.key h/peer.key h/x ../.ssh/config")
    (root / "deploy").write_text("-----BEGIN OPENSSH PRIVATE KEY-----")
    (root / "up").symlink_to(root.parent)
    (root / "alias").symlink_to(root.parent / ".ssh" / "config")
    assert list_copied(root) == set()
    with pytest.raises(ConfigError, match="never copies"):
        select(root, name)


def test_home_directory_is_never_taken(root: Path) -> None:
    for folder in root.parents[:2]:
        with pytest.raises(ConfigError, match="a directory of their own"):
            select(folder)


def test_links_are_judged_by_their_targets(root: Path) -> None:
    write(root, ".git/config .env ../big/rows ../blob")
    links = {"a": ".git/config", "b": ".env", "c": "train.py", "data": "../big", "loop": "."}
    for name, target in (links | {"self": "self", "../big/weights": "../blob"}).items():
        (root / name).symlink_to(target)
    assert list_copied(root) == {"c"}
    assert list_copied(root, "data") == {"c", "data/rows", "data/weights"}


def test_ignore_file_removes_and_adds(root: Path) -> None:
    write(root, "a.zip d/b.zip raw/x d/raw/x d/old/x old out/best/model out/other")
    (root / ".psycheignore").write_text("# large\n*.zip\n/raw\nold/\n!out/best\n")
    assert list_copied(root) == {"d/raw/x", "old", "out/best/model"}


def test_only_paths_that_would_mean_something_else_change(root: Path) -> None:
    write(root, "data/x ../rows")
    same = ["data/", "a b", "$X", "", "x" * 5000, "org/model", "--output_dir", "out", "--a=b=c"]
    assert read_arguments(same, root).words == same
    found = read_arguments([f"--data={root}/data/", "../rows", "~/rows", "--out", "/mnt/a"], root)
    outside = [str(root.parent / "rows"), "~/rows"]
    assert found.words == ["--data=./data/", *outside, "--out", f"{OWN_OUTPUT}-a"]
    assert found.outside == outside


def test_folder_wants_what_has_changed_and_deletes_only_its_own(root: Path) -> None:
    write(root, "data/rows .cache/hosts out/model ../precious/rows ../precious/more")
    folder = WorkerFolder("name")
    write(folder.work, "removed.py out/checkpoint-5/model .cache/own")
    shutil.copy2(root / "train.py", folder.work)
    folder.confirm_copy(Listing({"train.py": select(root).listing.files["train.py"]}))
    (folder.work / "data").symlink_to(root.parent / "precious")
    listing = select(root).listing
    assert [list(listing.files)[index] for index in folder.prepare_copy(listing)] == ["data/rows"]
    left = {str(path.relative_to(folder.work)) for path in folder.work.rglob("*")}
    assert left == {"train.py", "data", "out", ".cache", ".cache/own"}
    assert len(list((root.parent / "precious").iterdir())) == 2


def test_second_device_reads_all_but_outputs(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(root, ".cache/rows out/model")
    folder = WorkerFolder("name")
    assert folder.try_lock()
    assert not folder.try_lock()
    for _ in range(2):
        folder.link(select(root).listing, root, None)
    assert (folder.work / ".cache" / "rows").samefile(root / ".cache" / "rows")
    assert list((folder.work / "out").iterdir()) == []
    args = SimpleNamespace(output_dir=str(root / "out"))
    redirect_checkpoints(args)
    assert args.output_dir == str(root / "out")
    monkeypatch.setenv(OWN_FOLDER_VARIABLE, str(folder.work))
    redirect_checkpoints(args)
    assert args.output_dir == str(folder.work / OWN_OUTPUT)
