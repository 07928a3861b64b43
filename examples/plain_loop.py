"""Fit a sine with a plain PyTorch loop. Further machines can join at any time.

psyche-peer launch plain_loop.py               # prints an invite code
psyche-peer launch --join CODE plain_loop.py   # on another machine
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import psyche_p2p

EPOCHS = 10
inputs = torch.linspace(-3, 3, 1900).unsqueeze(1)
dataset = TensorDataset(inputs, inputs.sin())
model = nn.Sequential(nn.Linear(1, 64), nn.Tanh(), nn.Linear(64, 1))
adamw = torch.optim.AdamW(model.parameters(), lr=0.03)

sampler = psyche_p2p.Sampler(dataset, batch_size=64)
optimizer = psyche_p2p.Optimizer(
    model, adamw, sampler, steps=EPOCHS * len(sampler), schedule="cosine", warmup_steps=10
)
for epoch in range(EPOCHS):
    for x, y in DataLoader(dataset, batch_sampler=sampler):
        loss = nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if optimizer.steps_done % 20 == 19:
            print(f"epoch {epoch}, step {optimizer.steps_done}: loss {loss.item():.4f}", flush=True)
print(f"sin(1) is about {model(torch.ones(1)).item():.9f}")
