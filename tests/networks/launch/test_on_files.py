"""Workers get the files as they were at launch, and no secrets, over real OpenSSH and rsync."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from psyche_p2p.launch.remote.snapshot import MAX_FILE_BYTES
from tests.support.launch.launcher import write_echo
from tests.support.launch.remote.files import HUB_TOKEN, SECRETS, write_dated, write_texts
from tests.support.launch.remote.probes import (
    end_reporter,
    launch_reporter,
    wait_for_reports,
)
from tests.support.ssh import Network, needs_ssh, open_network, wait_until

pytestmark = needs_ssh
_PADDING = " " * MAX_FILE_BYTES
_READ_BOTH = "open('config.yaml').read() + open('rows').read(1)"
_FIT = """
import json, time
from pathlib import Path

slope = json.loads(Path("config.json").read_text())["slope"]
print("the slope should be", slope, flush=True)
import torch
import psyche_p2p

model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.25)

def compute_loss(inputs):
    time.sleep(0.02 * len(inputs))
    return (model(inputs) - slope * inputs).square().mean()

compute_loss = psyche_p2p.distribute(model, compute_loss)
for _ in range(40):
    compute_loss(torch.rand(16, 1) + 0.5).backward()
    optimizer.step()
    optimizer.zero_grad()
print(f"learned {model.weight.item():.2f}")
"""


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with open_network(tmp_path) as opened:
        yield opened


def list_snapshots(network: Network) -> list[Path]:
    return list(network.host.home.glob(".cache/psyche-p2p/snapshots/.*"))


def test_sweep_sends_each_configuration_and_no_secret(network: Network) -> None:
    project = network.project
    worker = network.add("pc2")
    write_texts(project, SECRETS | {"diary.txt": ""})
    for count in (1, 2):
        write_dated(project / f"{count}.yaml", str(count))
        (project / "config.yaml").unlink(missing_ok=True)
        (project / "config.yaml").symlink_to(f"{count}.yaml")
        write_dated(project / "rows", f"{count}{_PADDING}", millisecond=count)
        script = launch_reporter(network, "--on pc2", _READ_BOTH)
        assert wait_for_reports(script, worker, count)[-1] == f"{count}{count}"
        end_reporter(network, script)
        assert [name for name in SECRETS if (worker.work / name).exists()] == []
        assert [name for name in SECRETS if name not in script.output] == []
        assert (worker.work / "diary.txt").exists() == (count == 1)
        assert list_snapshots(network) == []
        (project / ".psycheignore").write_text("diary.txt")


@pytest.mark.nightly
def test_late_worker_trains_the_settings_of_the_launch(network: Network) -> None:
    fit = f"# {HUB_TOKEN}{_FIT}"
    write_texts(network.project, {"fit.py": fit, "config.json": '{"slope": 1}'})
    worker = network.add("pc2")
    network.add("jump")
    network.configure_ssh("Host pc2\n ProxyJump jump")
    worker.do(f"ip route add unreachable {network.host.address}")
    worker.cut_power()
    script = network.type("psyche-peer launch --on pc2 --machines 2 fit.py")
    script.read("warning: an access token seems to be in fit.py(?s:.*)pc2: failed")
    script.read("the slope should be 1")
    write_texts(network.project, {"config.json": '{"slope": 3}'})
    network.start_sshd(worker)
    script.finish()
    assert script.read(r"learned (\S+)") == "1.00"
    # A worker with other settings would fail the gradient check, and leave the slope at 1 too.
    assert int(script.read(r"Work: .*pc2 (\d+)%")) > 0


@pytest.mark.nightly
def test_restarted_workers_keep_the_files_and_need_a_complete_copy(network: Network) -> None:
    def kill_local_worker() -> None:
        for process in network.host.list_processes():
            if "psyche_p2p.launch.remote.agent" in " ".join(process.info["cmdline"]):
                process.kill()

    write_texts(network.project, {"config.yaml": "1", "rows": f"1{_PADDING}"})
    complete = network.add("complete")
    late = network.add("late")
    late.cut_power()
    script = launch_reporter(network, "--on complete --on late --on cpu", _READ_BOTH)
    wait_for_reports(script, complete, 1)
    wait_for_reports(script, network.host, 1)
    write_texts(network.project, {"config.yaml": "2"})
    kill_local_worker()
    assert wait_for_reports(script, network.host, 2) == ["11", "11"]

    write_texts(network.project, {"rows": f"2{_PADDING}"})
    write_texts(complete.work, {"config.yaml": "3"})  # as its own script might
    kill_local_worker()
    complete.cut_power()
    network.start_sshd(complete)
    network.start_sshd(late)
    assert wait_for_reports(script, complete, 2) == ["11", "11"]
    for name in ("late", "cpu"):
        script.read(f"{name}: failed: rows changed after the launch")
    end_reporter(network, script)
    assert script.output.count("changed after the launch") == 2
    assert not (late.work / "rows").exists()


@pytest.mark.nightly
def test_file_that_changes_during_its_transfer_is_noticed(network: Network) -> None:
    write_texts(network.project, {"rows": f"1{_PADDING}"})
    worker = network.add("pc2")
    network.host.do("tc qdisc add dev wire root tbf rate 500kbit burst 16k latency 100ms")
    script = launch_reporter(network, "--on pc2")
    wait_until(lambda: list(worker.home.glob(".cache/psyche-p2p/on/*/*/.rows.*")))
    with (network.project / "rows").open("r+") as file:
        file.write("2")
    network.host.do("tc qdisc del dev wire root")
    assert script.read("pc2: (loading|failed: rows changed)") != "loading"


@pytest.mark.nightly
@pytest.mark.parametrize("files", [1, 2000])
def test_unchanged_gigabyte_is_neither_copied_nor_hashed(network: Network, files: int) -> None:
    worker = network.add("pc2")
    names = [f"data/{index}.txt" for index in range(files)]
    write_texts(network.project, dict.fromkeys(names, ""))
    for name in names:
        os.truncate(network.project / name, 10**9 // files)
    script = launch_reporter(network, "--on pc2")
    wait_for_reports(script, worker, 1)
    end_reporter(network, script)
    script.read("pc2: copying .* 1 GB")

    script = launch_reporter(network, "--on pc2")
    wait_for_reports(script, worker, 2)
    read_bytes = [computer.count_read_bytes() for computer in (network.host, worker)]
    end_reporter(network, script)
    for name in names:
        (worker.work / name).unlink()
    print("the host and the worker have read", read_bytes)  # noqa: T201
    assert "copying" not in script.output
    assert max(read_bytes) < 100_000_000, "Python's imports, and the search for secrets"


@pytest.mark.nightly
def test_two_launches_share_no_folder_and_no_worker(network: Network) -> None:
    write_echo(network.project)
    write_texts(network.project, {"config.yaml": "1"})
    shared = network.add("pc2")
    other = network.add("pc3")
    first = network.type("psyche-peer launch --on pc2 echo.py")
    first.read("accepted pc2")
    write_texts(network.project, {"config.yaml": "2"})
    second = network.type("psyche-peer launch --on pc2 --on pc3 echo.py", folder=other.home)
    second.read("pc2: waiting for an earlier command")
    second.read("accepted pc3")
    assert "accepted pc2" not in second.output
    assert (shared.work / "config.yaml").read_text() == "1"
    first.process.terminate()
    second.read("accepted pc2")
    assert (shared.work / "config.yaml").read_text() == "2"
    assert first.output.count("accepted") == 1


@pytest.mark.nightly
def test_redirected_output_does_not_give_the_code_away(network: Network) -> None:
    write_echo(network.project)
    worker = network.add("pc2")
    for _ in range(2):  # the second launch also finds the first one's output
        script = network.type("psyche-peer launch --on pc2 echo.py", folder=network.project)
        script.read("accepted pc2")
        assert [path.name for path in worker.work.iterdir()] == ["echo.py"]
        script.process.terminate()
        script.process.wait()
        (network.project / "log").replace(network.project / "earlier.txt")


@pytest.mark.nightly
def test_full_disk_costs_only_the_workers(network: Network) -> None:
    texts = {"fit.py": _FIT, "config.json": '{"slope": 1}', "rows": _PADDING}
    write_texts(network.project, texts)
    script = network.type(
        "mkdir ~/.cache; mount -t tmpfs -o size=1m none ~/.cache; "
        "psyche-peer launch --on pc2 --on cpu fit.py && ! find ~/.cache | grep fit.py"
    )
    script.finish()
    script.read("cannot start the workers of --on: .*No space left(?s:.*)learned 1.00")
    assert script.output.count("No space left") == 1
    assert "pc2:" not in script.output


@pytest.mark.nightly
def test_full_disk_stops_a_host_that_would_wait_for_its_workers(network: Network) -> None:
    texts = {"fit.py": _FIT, "config.json": '{"slope": 1}', "rows": _PADDING}
    write_texts(network.project, texts)
    script = network.type(
        "mkdir ~/.cache; mount -t tmpfs -o size=1m none ~/.cache; "
        "! psyche-peer launch --on pc2 --machines 2 fit.py"
    )
    script.finish()
    script.read("No space left(?s:.*)error: the first step waits for 2 machines.* fewer --machines")
    assert "learned" not in script.output


@pytest.mark.nightly
def test_snapshot_of_a_killed_launch_is_removed_by_the_next(network: Network) -> None:
    for number, left in ((signal.SIGKILL, 1), (signal.SIGTERM, 0), (signal.SIGINT, 0)):
        script = launch_reporter(network, "--on nowhere", "print('has started', flush=True)")
        script.read("(?m)^has started")
        script.process.send_signal(number)
        script.process.wait()
        assert len(list_snapshots(network)) == left
