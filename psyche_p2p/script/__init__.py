"""A user's own training script as a peer (docs/how-to/own-trainer.md).

The script keeps its model, its data and its loop. The run deals it a share of each batch, and takes
the place of its optimizer; or it deals whole steps, which the script's own optimizer takes.

    launch.py      runs an unchanged script, and attaches its Trainer
    trainer.py     a transformers Trainer as a peer, whose batches `loaders.py` reads
    optimizer.py   a plain PyTorch loop as a peer
    peer.py        what both share: wait for a share, load the weights, submit the gradient
    exchanges/     what travels: each step's gradients, or weights after local steps
    edits.py       notices what the script changes, and the run would undo
    child_node.py  the node's process, and the replicated state

`publishing.py` and `second_device.py` keep a guest from doing what only the host should.
"""
