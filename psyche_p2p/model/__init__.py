"""The model: a MatFormer transformer, its schema, its checkpoints and its parameter root.

A tier is a nested sub-model: tier t has the first 1 / 2^t of every FFN's neurons. So a higher tier
is a smaller model, and "a smaller tier" in this package means a smaller model, not a lower number.
A *held* tier is the one whose weights a model or a checkpoint has.
"""
