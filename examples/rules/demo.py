"""DeMo, the basis of DisTrO (B. Peng et al., "Decoupled Momentum Optimization", arXiv 2411.19870).

In every step, for each trainer's gradient g and its private momentum m:

    trainer:      m = DECAY * m + g
                  q = the TOP_K largest DCT coefficients of each chunk of m
                  m = m - inverse DCT of q
    every peer:   w = w - learning rate * sign(inverse DCT of the mean of all q)

The inverse DCT is linear, so here each q is transformed back before the mean is taken.
"""

import math

import torch
from lab.compare import Rule

DECAY = 0.999
CHUNK = 64
TOP_K = 32


class DeMo(Rule):
    # With adamw, a round has one step, and its update is the gradient. `outer` replaces the rest.
    settings = {"optimizer.name": "adamw", "schedule.learning_rate": 0.008}

    def __init__(self):
        self.momentum = dict.fromkeys(self.shapes, 0.0)

    def encode(self, update):
        message = {}
        for name, gradient in update.items():
            momentum = DECAY * self.momentum[name] + gradient
            message[name] = compress(momentum)
            self.momentum[name] = momentum - decompress(*message[name], gradient.shape)
        return message

    def decode(self, message):
        return {name: decompress(*message[name], self.shapes[name]) for name in message}

    def outer(self, weights, mean, step):
        for name, weight in weights.items():
            weight -= step.learning_rate * mean[name].sign()


def compress(tensor):
    """Return the indices and the values of the largest DCT coefficients in each chunk."""
    left, right = make_bases(tensor.shape, tensor.device)
    matrix = torch.atleast_2d(tensor)
    # The dimensions are: row of chunks, column of chunks, row in a chunk, column in a chunk.
    chunks = matrix.unflatten(1, (-1, len(right))).unflatten(0, (-1, len(left))).transpose(1, 2)
    coefficients = (left @ chunks @ right.T).flatten(2)
    count = min(TOP_K, coefficients.shape[2])
    indices = coefficients.abs().topk(count).indices
    return indices.short(), coefficients.gather(2, indices).bfloat16()


def decompress(indices, values, shape):
    """Return the tensor that has these DCT coefficients, and zeros for all others."""
    left, right = make_bases(shape, values.device)
    zeros = torch.zeros(*values.shape[:2], len(left) * len(right), device=values.device)
    coefficients = zeros.scatter(2, indices.long(), values.float())
    chunks = left.T @ coefficients.unflatten(2, (len(left), len(right))) @ right
    return chunks.transpose(1, 2).reshape(shape)


def make_bases(shape, device):
    """Return the DCT matrices for the height and the width of a chunk. A vector is one row."""
    rows = math.prod(shape[:-1])
    columns = math.prod(shape[-1:])
    return make_dct(math.gcd(rows, CHUNK), device), make_dct(math.gcd(columns, CHUNK), device)


def make_dct(size, device):
    """Return the orthonormal matrix of the DCT-II, which has one frequency in each row."""
    positions = torch.arange(size, device=device) + 0.5
    frequencies = torch.arange(size, device=device) * math.pi / size
    cosines = torch.outer(frequencies, positions).cos()
    return cosines / cosines.norm(dim=1, keepdim=True)
