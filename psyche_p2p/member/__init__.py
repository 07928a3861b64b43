"""One peer's protocol logic as a sans-IO state machine: no clock, threads or torch.

`member.MemberCore` is driven by the network (`node/driver.py`) and by the simulator
(`tools/lab/sim/peer.py`).
"""
