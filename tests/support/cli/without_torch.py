"""`psyche-peer`, but it fails if the command has imported torch.

python -m tests.support.cli.without_torch run status
"""

import sys

from psyche_p2p.cli.main import main

if __name__ == "__main__":
    try:
        main()
    finally:
        if "torch" in sys.modules:
            sys.exit("this command has imported torch")
