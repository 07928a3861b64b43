"""`launch --local-sgd`: each machine takes whole optimizer steps. Begin with `rule.py`.

rule.py      the arithmetic: scaled steps, quantized updates, merging one round late
steps.py     an optimizer step outside the trainer's loop, and the optimizers that are refused
seam.py      the host's loop, which passes through the workers' steps and takes its own
rounds.py    when rounds begin and end, and what follows from a failure
team.py      sending steps, exchanging updates and merging them
roster.py    which workers train: the check at joining, standing by, pausing
planner.py   the length of a round, and each machine's share
log.py       log lines that wait for the workers' losses
worker.py    a worker's side of the rounds
messages.py  what travels
"""
