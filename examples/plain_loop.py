"""Fit a sine with a plain PyTorch loop. Workers can join at any time.

psyche-peer launch plain_loop.py               # prints a code
psyche-peer launch --join CODE plain_loop.py   # on another machine
"""

import torch
from torch import nn

import psyche_p2p

STEPS = 200
BATCH_SIZE = 32_768  # workers help only if a step takes longer than exchanging its gradient
model = nn.Sequential(
    nn.Linear(1, 128), nn.Tanh(), nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 1)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)


def compute_loss(x, y):
    return nn.functional.mse_loss(model(x), y)


compute_loss = psyche_p2p.distribute(model, compute_loss)

for step in range(1, STEPS + 1):
    x = 6 * torch.rand(BATCH_SIZE, 1) - 3
    loss = compute_loss(x, x.sin() + 0.1 * torch.randn_like(x))
    loss.backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
    if step % 20 == 0:
        print(f"step {step}: loss {loss.item():.4f}", flush=True)
print(f"sin(1) is about {model(torch.ones(1)).item():.3f}")
