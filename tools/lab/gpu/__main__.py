"""The lab's trainer process with a simulated GPU, for a peer's `--trainer-command`.

python -m lab.gpu cuda|mps [OPTIONS of lab.trainer]
"""

import sys

from lab.gpu.plug import plug_in
from lab.trainer.__main__ import main

if __name__ == "__main__":
    plug_in(sys.argv.pop(1))
    main()
