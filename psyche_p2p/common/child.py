"""Python child processes that import nothing from the working directory, and their memory limit.

`python -m` and `python -c` search the working directory first, and a user may start a peer in a
stranger's run directory or dataset. `python -P` prevents that, but not in the interpreters that
libraries start. So a child runs this file as a script, `child.py MODULE [ARGUMENT ...]`, and keeps
both its working directory and PYTHONPATH.
"""

import os
import resource
import runpy
import sys
from pathlib import Path


def module_command(module: str) -> tuple[str, ...]:
    """Return the command that runs a module in this interpreter, as `python -P -m` would."""
    return (sys.executable, __file__, module)


def _run_module() -> None:
    if not sys.flags.safe_path:
        del sys.path[0]  # this directory, or `import log` would find our `log.py`
    os.environ["PYTHONSAFEPATH"] = "1"  # for the interpreters that libraries start
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _run_module()


def limit_memory(further_bytes: int) -> None:
    """Limit the address space to its present size plus `further_bytes`; only on Linux."""
    try:
        # The first field is the size of the address space, in pages.
        pages = int(Path("/proc/self/statm").read_text().split()[0])
    except FileNotFoundError:
        return
    limit = pages * resource.getpagesize() + further_bytes
    _, hard = resource.getrlimit(resource.RLIMIT_AS)
    is_capped = hard != resource.RLIM_INFINITY
    resource.setrlimit(resource.RLIMIT_AS, (min(limit, hard) if is_capped else limit, hard))
