"""`psyche-peer launch`: a user's own script on machines that trust each other.

This side tool shares the libp2p transport with the network, and nothing of its consensus or audits.
It is frozen, and gets only fixes (docs/launch/own-trainer.md).

    script/    runs inside the user's script: the host's step, and the workers
    launcher/  the process beside the script: join codes, connections, and the choice of a Python
    remote/    `--on`: starts workers over ssh or on another local device

The user's Python lacks our dependencies, and executes this file. So it must import nothing.
"""
