"""Feed-forward layers of many experts, of which every token uses a few (DeepSeekMoE, 2401.06066).

One more expert is used by all tokens. A router scores the others for each token; who is chosen
follows from these scores and a bias, and only the scores say how much a chosen one counts. The bias
keeps the experts busy alike (arXiv 2408.15664): it falls for those with more tokens than the mean,
and rises for the others. It is a parameter like any other, so peers vote on it by the tokens that
they saw, and agree on it to the bit.

A tier holds the first units of every expert, and the whole router.

Shape suffixes: b batch, t position, n token, d hidden, e expert, k one of those that are chosen.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.config import ModelConfig
from psyche_p2p.model.nn.feed_forward import ACTIVATIONS, FeedForward, FfnView

_BALANCE_SIZE = 1e-12
"""Of the biases' gradients. Steps are scaled by their own size, but not above what is as small as
this (`optim/muon.py`): so a bias moves the slower, the better the experts are balanced."""

_EXPERTS = ".mlp.experts."


class Router(nn.Module):
    """Which experts a token uses, and how much each counts."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(config.num_experts, config.hidden_size))
        self.e_score_correction_bias = nn.Parameter(torch.empty(config.num_experts))
        self._chosen_count = config.experts_per_token
        self.loads_e: Tensor | None = None
        """How many tokens each expert had in the last forward pass, of its mean."""

    def forward(self, x_nd: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """The experts of each token, what they count, and how many tokens each expert has."""
        with torch.autocast(x_nd.device.type, enabled=False):
            scores_ne = F.linear(x_nd.float(), self.weight.float()).sigmoid()
        with torch.no_grad():
            chosen_nk = (scores_ne + self.e_score_correction_bias).topk(self._chosen_count).indices
            chosen = chosen_nk.flatten()
            # torch.bincount would wait for a graphics card, twice
            counts_e = scores_ne.new_zeros(len(self.weight))
            counts_e.scatter_add_(0, chosen, scores_ne.new_ones(chosen.shape))
            self.loads_e = counts_e * (len(self.weight) / chosen_nk.numel())
        shares_nk = scores_ne.gather(1, chosen_nk)
        return chosen_nk, shares_nk / (shares_nk.sum(dim=1, keepdim=True) + 1e-20), counts_e

    def balance(self) -> Tensor:
        """Nothing, but its gradient lowers the bias of experts that had too many tokens."""
        assert self.loads_e is not None, "nothing has passed"
        pull = (self.e_score_correction_bias * (self.loads_e - 1)).sum() * _BALANCE_SIZE
        return pull - pull.detach()


class Mixture(nn.Module):
    """The experts of one layer, each a feed-forward layer of its own."""

    def __init__(self, config: ModelConfig, width: int) -> None:
        super().__init__()

        def make_expert() -> FeedForward:
            activate = ACTIVATIONS[config.activation]
            return FeedForward(config.hidden_size, width, activate, bias=False)

        self.gate = Router(config)
        self._experts = [make_expert() for _ in range(config.num_experts)]
        self.experts = nn.ModuleList(self._experts)
        self.shared_experts = make_expert()

    def forward(self, x_btd: Tensor, view: FfnView) -> Tensor:
        x_nd = x_btd.flatten(0, 1)
        chosen_nk, shares_nk, counts_e = self.gate(x_nd)
        out_nd = view.run(self.shared_experts, x_nd)
        order = chosen_nk.flatten().argsort(stable=True)  # all of the first expert's, then ...
        tokens, shares = order // chosen_nk.shape[1], shares_nk.flatten()[order]
        counts = counts_e.int().tolist()
        parts = zip(self._experts, tokens.split(counts), shares.split(counts), strict=True)
        for expert, own, share in parts:
            if len(own):
                said_nd = view.run(expert, x_nd[own]) * share[:, None]
                out_nd = out_nd.index_add(0, own, said_nd.to(out_nd.dtype))
        return out_nd.view(x_btd.shape)


def balance_loads(model: nn.Module) -> Tensor | None:
    """What to add to a batch's loss, which it leaves as it is; None for a model without experts."""
    routers = [module for module in model.modules() if isinstance(module, Router)]
    if not routers:
        return None
    balances = [router.balance() for router in routers]  # on several devices, maybe
    return torch.stack([one.to(balances[0].device) for one in balances]).sum()


def measure_loads(model: nn.Module) -> tuple[float, ...]:
    """What each tenth of all experts had at most in the last forward pass."""
    found = [module.loads_e for module in model.modules() if isinstance(module, Router)]
    return find_tenths([one for one in found if one is not None])


def find_tenths(loads: Sequence[Tensor]) -> tuple[float, ...]:
    """What each tenth of all layers' experts had at most; 1 is the mean.

    The first is what the idlest had. Empty for a model without experts.
    """
    if not loads:
        return ()
    all_loads = torch.cat([one.cpu() for one in loads]).float()
    tenths = torch.quantile(all_loads, torch.linspace(0, 1, 11))
    return tuple(round(one, 3) for one in tenths.tolist())


def fuse_experts(state: Mapping[str, Tensor], count: int) -> dict[str, Tensor]:
    """The same with all experts of a layer in two tensors, as the transformers library has them."""
    fused = {name: tensor for name, tensor in state.items() if _EXPERTS not in name}
    for layer in {name.partition(_EXPERTS)[0] + _EXPERTS for name in state.keys() - fused.keys()}:
        gates, ups, downs = (
            torch.stack([state[f"{layer}{number}.{part}_proj.weight"] for number in range(count)])
            for part in ("gate", "up", "down")
        )
        fused[f"{layer}gate_up_proj"] = torch.cat((gates, ups), dim=1)
        fused[f"{layer}down_proj"] = downs
    return fused
