"""Finding this package on another machine, and comparing that installation with this one."""

from __future__ import annotations

import inspect
import json
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from psyche_p2p import __version__
from psyche_p2p.common.errors import ConfigError, VersionError
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.launch.launcher.interpreter import Interpreter
from psyche_p2p.launch.remote import probe
from psyche_p2p.launch.remote.machines import Remote

_USUAL_PLACES = (
    '"${peer%/*}/python" python3 python '
    '"$HOME/psyche" "$HOME/psyche-p2p/.venv" "$HOME/.venv" "$HOME/venv"'
)
"""Where a login shell finds the command or Python, and where docs/install.md puts them."""
# The braces make the shell read all of this before it runs any. The rest of its input is the
# agent's. The login shell is interactive, because conda is set up in the part of .bashrc that
# others skip. It only reports its variables, since it might read input or start tmux.
# blake3 stands for our dependencies, which a script's environment lacks even with our source.
_FINDER = """{{
report='echo; echo psyche-variables; exec /bin/sh -c "export -p"'
variables=$("${{SHELL:-sh}}" -l -i -c "$report" </dev/null 2>/dev/null)
command eval "$(printf '\\n%s\\n' "$variables" | sed '1,/^psyche-variables$/d')" 2>/dev/null
cd /
{activation}
peer=$(readlink -f "$(command -v psyche-peer)" 2>/dev/null)
for python in {places}; do
    [ -d "$python" ] && python=$python/bin/python
    if "$python" -c 'import psyche_p2p.common.version, blake3' </dev/null >/dev/null 2>&1; then
        exec "$python" -c {probe} {protocol} {script_places}
    fi
done
echo; echo '{greeting}{{}}'
exit
}}
"""
# A script may run its environment's programs, such as nvcc or ninja.
_ACTIVATION = """named={named}
if [ -d "$named" ]; then PATH=$named/bin:$PATH; else PATH=${{named%/*}}:$PATH; fi"""


def format_finder(machine: Remote, script: Interpreter) -> str:
    """Return the shell script that finds the installation, and runs `probe.py` with it.

    Args:
        script: The Python of the host's script, whose counterpart must be found as well.
    """
    places = _USUAL_PLACES
    if Path(sys.prefix).is_relative_to(Path.home()):
        places += " " + _quote_counterpart(sys.prefix)
    activation = ""
    named = _quote_path(machine.python or "")
    if machine.python is not None:
        activation = _ACTIVATION.format(named=named)
        places = f"{named} {places}"
    guess = '"$python"' if script.prefix == sys.prefix else _quote_counterpart(script.prefix)
    return _FINDER.format(
        places=places,
        script_places=f"{named} {guess}",
        activation=activation,
        probe=shlex.quote(inspect.getsource(probe)),
        protocol=PROTOCOL_VERSION,
        greeting=probe.GREETING,
    )


def _quote_counterpart(prefix: str) -> str:
    """Return where an environment would be on a machine that is set up like this one."""
    if Path(prefix).is_relative_to(Path.home()):
        prefix = f"~/{Path(prefix).relative_to(Path.home())}"
    return _quote_path(prefix)


def _quote_path(path: str) -> str:
    return f'"$HOME"{shlex.quote(path[1:])}' if path.startswith("~") else shlex.quote(path)


def compare_installations(
    machine: Remote, here: Mapping[str, str], there: Mapping[str, str]
) -> list[str]:
    """Return the warnings about another machine's installation.

    Raises:
        ConfigError: No worker can run there. The remedy is a command to type on this machine.
    """
    if "executable" not in there:
        install = "python3 -m venv psyche && psyche/bin/pip install"
        command = _advise_installing(machine, here, install)
        remedy = (
            f"name its environment with --on {machine.name}:PATH, or install it with: {command}"
        )
        raise ConfigError("psyche-p2p was not found there", remedy)
    pip = _format_pip(there)
    if there.get("protocol") != here["protocol"]:
        # Without the removal, pip would keep another commit of the same version.
        install = f"{shlex.quote(there['executable'])} -m pip install"
        command = _advise_installing(machine, here, f"{pip} uninstall -y psyche-p2p && {install}")
        cause = (
            f"its psyche-p2p {there.get('psyche-p2p')} uses a different protocol version than "
            "this machine"
        )
        raise VersionError(cause, f"replace it with: {command}")
    if "executable" not in _select_script(there):
        remedy = "correct that path, or leave it out"
        raise ConfigError(f"{machine.python} is not Python 3.10 or later there", remedy)
    ours, theirs = (
        _select_script(each) | {"psyche-p2p": each.get("psyche-p2p", "")} for each in (here, there)
    )
    return _compare_libraries(machine, ours, theirs)


def _select_script(installation: Mapping[str, str]) -> dict[str, str]:
    return {
        key.removeprefix(probe.SCRIPT): value
        for key, value in installation.items()
        if key.startswith(probe.SCRIPT)
    }


def _compare_libraries(
    machine: Remote, here: Mapping[str, str], there: Mapping[str, str]
) -> list[str]:
    libraries = ("torch", "transformers", "peft", "trl")
    pip = _format_pip(there)
    warnings = []
    if missing := [name for name in libraries if name in here and name not in there]:
        pins = " ".join(f"{name}=={here[name]}" for name in missing)
        command = f"ssh {machine.login} {shlex.quote(f'{pip} install {pins}')}"
        cause = f"it lacks {', '.join(missing)}"
        if "torch" in missing:
            raise ConfigError(cause, f"install that with: {command}")
        warnings.append(f"{cause}; if the script needs that: {command}")
    differences = [
        f"{name} is {there[name]} there and {here[name]} here"
        for name in ("Python", "psyche-p2p", *libraries)
        if name in here and there.get(name, here[name]) != here[name]
    ]
    if differences:
        other = (
            f"to use an environment other than {there['executable']}, pass --on {machine.name}:PATH"
        )
        warnings.append(f"{', '.join(differences)}; {other}")
    return warnings


def format_apt(package: str, installation: Mapping[str, str]) -> str:
    """Return the line that installs a Debian package on the machine of an installation."""
    # A rented container has neither sudo nor the lists of packages.
    apt = "apt" if installation.get("uid") == "0" else "sudo apt"
    return f"{apt} update && {apt} install {package}"


def _format_pip(installation: Mapping[str, str]) -> str:
    """Return the start of a line that runs pip, which an environment made by uv lacks."""
    python = shlex.quote(installation["executable"])
    pip = f"{python} -m pip"
    return pip if "pip" in installation else f"{python} -m ensurepip && {pip}"


def _advise_installing(machine: Remote, here: Mapping[str, str], install: str) -> str:
    """Return the command that takes this very package there. It is not on PyPI."""
    wheel = f"psyche_p2p-{__version__}-py3-none-any.whl"
    build = f"{_format_pip(here)} wheel --no-deps {shlex.quote(_find_source())}"
    remote = shlex.quote(f"cat > {wheel} && {install} ./{wheel}")
    return f"{build} && ssh {machine.login} {remote} < {wheel}"


def _find_source() -> str:
    """Return the checkout or the wheel that this package came from (PEP 610)."""
    checkout = Path(__file__).parents[3]
    if (checkout / "setup.cfg").exists():
        return str(checkout)
    with suppress(metadata.PackageNotFoundError, ValueError, KeyError):
        origin = json.loads(metadata.distribution("psyche-p2p").read_text("direct_url.json") or "")
        if "vcs_info" not in origin:
            return str(origin["url"])
    return "YOUR_CHECKOUT"
