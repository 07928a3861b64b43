"""`--on`: workers that the host starts itself, over ssh or on another device of its PC.

ssh and rsync carry the code, and the run's protocol never does (docs/launch/several-machines.md).
The host starts an *agent* on each machine, which runs one worker for as long as it hears the host.

    machines.py      what `--on` names, and the command lines of ssh and rsync
    arguments.py     the paths in a script's arguments
    selection.py     which files a worker gets; `credentials.py` recognizes secrets in them
    snapshot.py      those files as they were at launch
    multiplexing.py  leaves the user's shared ssh connections as they are
    output.py        bounds and cleans what another machine prints
    jobs.py          what a worker runs
    installation.py  finds this package there, and compares what `probe.py` reports
    messages.py      what host and agent say to each other
    host.py          the host's launcher, as workers see it: its port and invitations
    session.py       one connection to one agent, from ssh's start to the worker's exit
    fleet.py         all machines: status lines, retries and the end
    agent.py         the other side, which keeps its files in `folder.py`
"""
