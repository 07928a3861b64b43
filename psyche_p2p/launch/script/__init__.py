"""The part of `psyche-peer launch` that runs inside a user's script (docs/launch/own-trainer.md).

The host runs the script's own loop. Stateless workers receive weight deltas and micro-batches, and
return gradients. This package is injected into the user's Python, so it imports only torch,
the standard library and the script's own libraries.

    launch.py    runs an unchanged script; `session.py` is its link to the launcher
    trainer.py   the seam in a transformers Trainer; `loop.py` is the one for any other loop
    passes.py    the script's forward and backward passes, on whole micro-batches or `rows.py`
    host/        the host's step, and its decisions about the workers
    worker.py    a worker's answers
    mirror.py    the other state that a forward pass reads; `checks.py` notices what it misses
    exchange/    frames, messages and quantization

`publishing.py` and `second_device.py` keep a worker from doing what only the host should.
"""
