"""The process of `psyche-peer launch`: it runs a script, and connects it to other machines.

The script runs in the user's Python, which lacks our dependencies. So the launcher owns libp2p, and
passes the sockets of direct streams to the script. It never reads or copies their bytes.

    codes.py        the text that leads a worker to its host
    admission.py    the host's key and codes, which outlast a restart
    protocol.py     what two launchers say to each other
    host.py         listens, and admits workers
    worker.py       dials the host, again after every failure
    interpreter.py  chooses the script's Python, and injects this package into it
    process.py      runs the script, and passes signals on
    channel.py      passes sockets to the script
"""
