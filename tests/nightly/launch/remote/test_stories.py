"""The longer stories of `--on`, over real OpenSSH and rsync."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S

from psyche_p2p.common.errors import ExitCode
from tests.support.launch.launcher import make_environment, write_echo
from tests.support.launch.remote.scenes import (
    GONE_S,
    end_toy,
    play_sft,
    write_toy,
)
from tests.support.ssh import needs_ssh, open_network, wait_until

pytestmark = [needs_ssh, pytest.mark.filterwarnings("ignore")]  # transformers' and peft's
_CUT = "; ".join(
    f"add chain inet cut {hook} {{ type filter hook {hook} priority filter; }}; "
    f"add rule inet cut {hook} {side} wire drop"
    for hook, side in (("input", "iif"), ("output", "oif"))
)
_SQUATTER = """
import resource, socket, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (13_000, 13_000))
held = [socket.create_server(("127.0.0.1", port)) for port in range(20_000, 32_768)]
print(flush=True)
sys.stdin.read()
"""


def test_three_machines_of_a_lan_need_no_tunnel(tmp_path: Path) -> None:
    with open_network(tmp_path) as network:
        output = play_sft(network, "cpu")
    assert "through ssh" not in output
    assert "failed" not in output
    assert not list(network.host.work.rglob("adapter_model*")), "a second device saves nothing"


def test_sweep_needs_no_key_and_copies_once(tmp_path: Path) -> None:
    with open_network(tmp_path) as network:
        write_toy(network.project)
        worker = network.add("pc2")
        script = network.type(
            "for rate in 0.01 0.02 0.03; do echo rate $rate; "
            "psyche-peer launch --on pc2 toy.py $rate || exit; rm ~/is-enough; done"
        )
        for rate in (0.01, 0.02, 0.03):
            script.read(f"(?s)rate {rate}.*pc2 computes its first gradients")
            delay_s = time.time() - float(script.read(rf"(?s)rate {rate}.*?a batch at ([\d.]+)"))
            print(f"the worker trains {delay_s:.1f} s after the host")  # noqa: T201
            assert delay_s < 20
            (network.host.home / "is-enough").touch()
        script.finish()
        assert script.output.count("pc2: copying") == 1
        assert script.output.count("pc2: has finished training") == 3
        assert worker.list_commands() == []


def test_slow_copy_shows_progress_and_ctrl_c_at_a_terminal_ends_a_sweep(tmp_path: Path) -> None:
    keyboard, terminal = os.openpty()
    with open_network(tmp_path) as network:
        (network.project / "idle.py").write_text("import time; time.sleep(600)")
        (network.project / "large").write_bytes(bytes(100_000_000))
        (tmp_path / "shared").mkdir()
        (outside := tmp_path / "shared" / "rows").touch()
        worker = network.add("pc2", is_on_path=False)
        (worker.home / "psyche").rename(worker.home / "my env")
        network.add("pc3", mounts=f"mount -t tmpfs none {outside.parent}")
        damaged = network.add("pc4").home
        (damaged / "psutil.py").write_text("raise ImportError('a damaged installation')")
        with (damaged / ".profile").open("a") as profile:
            profile.write("PYTHONPATH=$HOME:$PYTHONPATH")
        network.host.do("tc qdisc add dev wire root tbf rate 8mbit burst 16k latency 100ms")
        machines = "--on 'pc2:22:~/my env' --on pc3 --on pc4 --on cuda:99"
        script = network.type(
            f"for _ in 1 2; do psyche-peer launch {machines} idle.py {outside}; done", terminal
        )
        script.read("pc3: failed: .*rows is outside the working directory")
        script.read("pc4: ImportError: a damaged(?s:.*)pc4: failed: ")
        script.read("cuda:99: failed: PyTorch cannot find that GPU")
        script.read(r"pc2:22: copying: [\d.]+ MB of 100 MB")
        os.write(keyboard, b"\x03")
        assert script.process.wait(GONE_S) == -signal.SIGINT
        assert script.output.count("KeyboardInterrupt") == 1
        wait_until(lambda: not worker.list_commands() + network.host.list_commands(), GONE_S)
    os.close(keyboard)
    os.close(terminal)


def test_tunnel_whose_port_is_taken_gets_another(tmp_path: Path) -> None:
    with open_network(tmp_path, has_only_ssh=True) as network:
        write_toy(network.project)
        squat = network.add("pc2").command(f"{sys.executable} -c '{_SQUATTER}'")
        with subprocess.Popen(squat, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as squatter:
            assert squatter.stdout is not None
            assert squatter.stdout.readline()
            script = network.type("psyche-peer launch --on pc2 toy.py 0.01")
            script.read("pc2: failed, and will be retried: port .* is in use")
        script.wait_for_worker("pc2")


def test_worker_behind_a_cut_link_ends_and_returns(tmp_path: Path) -> None:
    with open_network(tmp_path, has_only_ssh=True) as network:
        write_toy(network.project)
        worker = network.add("pc2")
        strict = network.add("strict", ["AllowTcpForwarding no"])
        script = network.type("psyche-peer launch --on pc2 --on strict toy.py 0.01")
        script.read("strict: failed: .*forbids forwarding; set AllowTcpForwarding")
        assert strict.list_commands() == []
        script.wait_for_worker("pc2")
        worker.do(f"nft 'add table inet cut; {_CUT}'")
        gone_s = wait_until(lambda: not worker.list_commands(), GONE_S)
        print(f"nothing runs there after {gone_s:.0f} s")  # noqa: T201
        script.read("(?s)pc2 has left.*a batch at")
        worker.do("nft delete table inet cut")
        script.wait_for_worker("pc2", times=2)
        end_toy(network, script, worker)


def test_crashed_worker_is_restarted_and_an_excluded_one_is_not(tmp_path: Path) -> None:
    with open_network(tmp_path) as network:
        write_toy(network.project)
        toy = network.project / "toy.py"
        wrong = "(-1 if Path.home().name == 'pc3' else 1) * "
        toy.write_text(toy.read_text().replace("return ", f"return {wrong}"))
        worker = network.add("pc2")
        network.add("pc3")
        script = network.type("psyche-peer launch --on pc2 --on pc3 toy.py 0.01")
        script.read("pc3: failed: it ended with exit code 3")
        script.wait_for_worker("pc2")
        code = (worker.work.parent / "code").read_text()
        for process in worker.list_processes():
            if "script/launch.py" in " ".join(process.info["cmdline"]):
                process.kill()
        script.wait_for_worker("pc2", times=2)
        assert (worker.work.parent / "code").read_text() == code
        assert script.output.count("pc3: loading") == 1

        script.process.send_signal(signal.SIGINT)
        assert script.process.wait(PATIENCE_S) == -signal.SIGINT
        assert worker.list_commands() == []
        script = network.type("psyche-peer launch --resume --on pc2 toy.py 0.01")
        script.wait_for_worker("pc2")
        stale = network.type(f"psyche-peer launch --join {code} toy.py 0.01", folder=tmp_path)
        stale.read("the host does not know this code")
        end_toy(network, script, worker)


def test_script_has_an_environment_of_its_own_on_each_machine(tmp_path: Path) -> None:
    with open_network(tmp_path) as network:
        write_echo(network.project)
        places = {
            "2.4": network.host.home / "train",
            "2.5": network.add("pc2").home / "train",
            "2.6": network.add("pc3").home / "other",
        }
        for version, place in places.items():
            make_environment(place, version)
        script = network.type(
            "psyche-peer launch --python ~/train --on pc2 --on pc3:~/other echo.py"
        )
        for name, version in (("pc2", "2.5"), ("pc3", "2.6")):
            script.read(f"{name}: warning: torch is {version} there and 2.4 here;")
            script.read(f"accepted {name}")
            log = network.host.home / ".psyche-p2p" / "on" / f"{name}.log"
            assert f"the script runs in {places[version]}/bin/python" in log.read_text()


def test_host_does_not_wait_for_a_worker_that_has_failed(tmp_path: Path) -> None:
    with open_network(tmp_path) as network:
        write_toy(network.project)
        script = network.type("psyche-peer launch --machines 2 --on nowhere toy.py 0.01")
        assert script.process.wait(PATIENCE_S) == ExitCode.CONFIG, script.output
    script.read("nowhere: failed(?s:.*)waits for 2 machines, and 1 of 2 failed")
