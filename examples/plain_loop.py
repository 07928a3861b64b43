"""Fit a sine with a plain PyTorch loop. Further machines can join at any time.

python plain_loop.py                          # prints an invite code
PSYCHE_JOIN=psyche:... python plain_loop.py   # on another machine
"""

import torch
from torch import nn

import psyche_p2p

model = nn.Sequential(nn.Linear(1, 64), nn.Tanh(), nn.Linear(64, 1))
adamw = torch.optim.AdamW(model.parameters(), lr=0.03)
optimizer = psyche_p2p.Optimizer(model, adamw, steps=300, schedule="cosine", warmup_steps=10)
torch.manual_seed(optimizer.seed)
while not optimizer.is_finished:
    x = 6 * torch.rand(64, 1) - 3
    loss = nn.functional.mse_loss(model(x), x.sin())
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if optimizer.steps_done % 20 == 0:
        print(f"step {optimizer.steps_done}: loss {loss.item():.4f}", flush=True)
print(f"sin(1) is about {model(torch.ones(1)).item():.9f}")
