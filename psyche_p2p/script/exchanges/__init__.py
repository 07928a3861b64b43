"""What the machines of a script's run send each other (docs/how-to/local-steps.md).

exchange.py       the seam between a peer and either exchange
gradients.py      each machine trains a share of every batch, and the run is the optimizer
weights.py        each machine takes whole steps, and the run averages their results
local_steps.py    the arithmetic of the latter, without a network
own_optimizer.py  the script's optimizer and scheduler, which take those steps
"""
