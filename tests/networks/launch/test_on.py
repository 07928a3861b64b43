"""`--on`, over real OpenSSH and rsync. Longer stories are in the nightly tier."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest
import torch

from tests.support.launch.remote.scenes import (
    GONE_S,
    end_toy,
    play_sft,
    write_toy,
)
from tests.support.ssh import needs_ssh, open_network, wait_until

pytestmark = [needs_ssh, pytest.mark.filterwarnings("ignore")]  # transformers' and peft's
_WORDS = ["two words", 'it\'s "so"', "$HOME `id` $(id)", "", "--", "*", "a\nb", "--x=ü;"]


@pytest.mark.nightly
def test_three_machines_that_share_only_ssh_end_with_equal_weights(tmp_path: Path) -> None:
    with open_network(tmp_path, has_only_ssh=True) as network:
        output = play_sft(network)
    assert output.count("its traffic goes through ssh") == 2


def test_worker_trains_beside_broken_ones_survives_a_reboot_and_ends_with_its_host(
    tmp_path: Path,
) -> None:
    with open_network(tmp_path) as network:
        write_toy(network.project)
        for name in (".env", "owner.key", "#odd $name"):
            (network.project / name).write_text("text")
        worker = network.add("pc2", ["AllowTcpForwarding no"])  # a LAN needs none
        network.add("locked", ["AuthorizedKeysFile none"])
        network.add("bare", mounts=f"mount --bind /dev/null {shutil.which('rsync')}")
        network.add("full", mounts="mkdir .cache; mount -t tmpfs -o size=64k none .cache")
        (network.add("broken").home / "is-broken").touch()
        (network.add("empty").home / ".profile").unlink()
        remedies = {
            "nowhere": "cannot resolve its host name; check the name",
            "locked": "ssh-copy-id locked",
            "bare": "apt install rsync",
            "full": "no room .*; free some space",
            "broken": "exit code 1",
            "empty": "not found there.*pip install",
        }
        machines = " ".join(f"--on {name}" for name in ("pc2", *remedies))
        script = network.type(
            f"HF_TOKEN=unnamed OTHER=named-secret psyche-peer launch {machines} --env OTHER "
            f"toy.py 0.01 {shlex.join(_WORDS)}"
        )
        script.wait_for_worker("pc2")
        for name, remedy in remedies.items():
            script.read(f"psyche: {name}: failed.*{remedy}")
            assert script.output.count(f"psyche: {name}: failed") == 1
        script.read(
            'broken: +File ".*/toy.py", line 7(?s:.*)broken: ZeroDivisionError: only on this'
        )
        assert "through ssh" not in script.output

        seen = json.loads((worker.work / "seen.log").read_text())
        assert seen["arguments"] == _WORDS
        assert seen["variables"]["OTHER"] == "named-secret"
        assert "HF_TOKEN" not in seen["variables"]
        assert {p.name for p in worker.work.iterdir()} == {
            "toy.py",
            "data",
            "#odd $name",
            "seen.log",
        }
        for computer in (network.host, worker):
            commands = "\n".join(computer.list_commands())
            assert not re.search(r"psyche:launch|named-secret", commands)

        (network.project / "toy.py").write_text("raise SystemExit('the next experiment')")
        worker.cut_power()
        script.read("pc2: failed, and will be retried.*Connection refused")
        network.start_sshd(worker)
        script.wait_for_worker("pc2", times=2)
        assert script.output.count("pc2: copying") == 1

        script.process.kill()
        wait_until(lambda: not worker.list_commands() + network.host.list_commands(), GONE_S)


def test_second_device_writes_none_of_the_hosts_files(tmp_path: Path) -> None:
    with open_network(tmp_path) as network:
        write_toy(project := network.project)
        for name in ("notes.txt", "checkpoint.pt"):  # as an earlier experiment has left them
            (project / name).write_text("")
        script = network.type("psyche-peer launch --on cpu toy.py 0.01")
        script.wait_for_worker("cpu")
        end_toy(network, script)
        script.read("cpu: has finished training")
        assert "failed" not in script.output
        assert network.host.list_commands() == []
    for folder, cards in ((project, "0"), (network.host.work, "")):
        seen = json.loads((folder / "seen.log").read_text())
        assert seen["variables"]["CUDA_VISIBLE_DEVICES"] == cards
    host_pid = torch.load(project / "checkpoint.pt")
    assert set((project / "notes.txt").read_text().split()) == {str(host_pid)}
    assert torch.load(network.host.work / "checkpoint.pt") != host_pid
