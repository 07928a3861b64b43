"""The host's side of `launch`. Begin with `step.py`.

step.py        one step: assign, send, compute, collect, recompute what is late
planner.py     who computes how much, and whether the workers save time at all
checker.py     when gradients are compared, and what follows from a mismatch
callbacks.py   what a Trainer's callbacks change
pool.py        workers join, are excluded, leave, and get the final weights
connection.py  the thread that talks to one worker
report.py      the closing line
"""
