"""The peer of the next protocol version.

python -m tests.support.cli.other_version start ...
"""

import importlib

from psyche_p2p.common import version

if __name__ == "__main__":
    version.PROTOCOL_VERSION += 1  # before any other module imports it
    importlib.import_module("psyche_p2p.cli.main").main()
