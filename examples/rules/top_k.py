"""A compressor: send only each tensor's largest values (S. Stich et al., arXiv 1809.07599).

With ERROR_FEEDBACK=True, a trainer adds what it has left out to its next update.
"""

import math

import torch
from lab.compare import Rule

FRACTION = 0.05
ERROR_FEEDBACK = False


class TopK(Rule):
    def __init__(self):
        self.left_out = dict.fromkeys(self.shapes, 0.0)

    def encode(self, update):
        message = {}
        for name, tensor in update.items():
            values = tensor.flatten() + self.left_out[name]
            indices = values.abs().topk(math.ceil(FRACTION * len(values))).indices
            # The dtypes decide the message's size: 6 bytes for each value.
            message[name] = (indices.int(), values[indices].bfloat16())
            if ERROR_FEEDBACK:
                self.left_out[name] = values.index_fill(0, indices, 0.0)
        return message

    def decode(self, message):
        update = {}
        for name, (indices, values) in message.items():
            shape = self.shapes[name]
            zeros = torch.zeros(math.prod(shape), device=values.device)
            update[name] = zeros.scatter(0, indices.long(), values.float()).reshape(shape)
        return update
