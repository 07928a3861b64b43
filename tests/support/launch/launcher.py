"""A script without torch that only uses its session, for tests of the launcher."""

from __future__ import annotations

import venv
from pathlib import Path

_ECHO = """
import os, sys, threading, time
from psyche_p2p.launch.script.channel import start_session
from psyche_p2p.launch.script.session import HostOptions, HostSession

def show(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

def serve(name, connection):
    connection.sendall(b"%9d" % os.getpid())
    show("accepted", name)
    connection.recv(1)
    show("lost", name)

def host():
    while not os.path.exists("finish"):
        if not os.path.exists("hold") and (accepted := session.accept(0.05)):
            threading.Thread(target=serve, args=accepted, daemon=True).start()
        time.sleep(0.05)

def work():
    with session.connect() as connection:
        instance = int(connection.recv(9))
        if session.host_instance not in (None, instance):
            session.restart()
        session.host_instance = instance
        show("helps", instance)
        if "forks" not in sys.argv:
            connection.recv(1)
        elif os.fork() == 0:
            parent = os.getppid()
            while os.getppid() == parent:
                time.sleep(0.1)
            os._exit(0)

session = start_session(None, HostOptions(), ["--home=home", "--listen=127.0.0.1"])
session.trainings = 1
show("loads")
if isinstance(session, HostSession):
    host()
elif sys.argv[1:]:
    if "loads" not in sys.argv:
        work()
    while not os.path.exists("finish"):
        time.sleep(0.05)
else:
    while True:
        work()
"""


def write_echo(folder: Path) -> Path:
    """Write a script whose host sends its pid to each worker, until there is a file `finish`.

    A worker reconnects forever. With an argument it ends at its own `finish` instead: `loads` never
    connects, `once` holds one connection, and `forks` closes one that a child has inherited.
    """
    (path := folder / "echo.py").write_text(_ECHO)
    return path


def make_environment(folder: Path, torch_version: str) -> None:
    """Create an empty virtual environment that only claims to have torch."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    (record := packages / f"torch-{torch_version}.dist-info").mkdir()
    (record / "METADATA").write_text(f"Name: torch\nVersion: {torch_version}")
