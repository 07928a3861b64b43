"""One peer's part in a run, without IO, clock, threads or torch: inputs in, effects out.

`member.Member` is driven by the network (`node/peer.py`) and by the simulator (`tools/lab/sim/peer.py`).
"""
