"""Mixture-of-experts FFN with one shared expert (DeepSeekMoE, arXiv 2401.06066).

A router scores the experts for each token. The top-k are selected by score plus a bias, and
weighted by score alone. The bias gives auxiliary-loss-free load balancing (arXiv 2408.15664): it
falls for experts with more tokens than the mean, and rises for the others. It is an ordinary
parameter, so each peer's update reflects its own tokens, and all peers hold the same bits.

A tier holds the first neurons of every expert, and the whole router.

Shape suffixes: b batch, t position, n token, d hidden, e expert, k selected expert.
"""

import re
from collections.abc import Mapping

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.config import ModelConfig
from psyche_p2p.model.nn.feed_forward import ACTIVATIONS, FeedForward, FfnView
from psyche_p2p.model.spec.init import initial_values
from psyche_p2p.model.spec.schema import parameter_shapes

ROUTER_BIAS = "e_score_correction_bias"
BALANCE_SIZE = 1e-5
"""Scale of the bias gradients: far above Adam's epsilon, and too small to affect clipping."""


class Router(nn.Module):
    """Top-k sigmoid router with a load-balancing bias."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(config.num_experts, config.hidden_size))
        self.e_score_correction_bias = nn.Parameter(torch.empty(config.num_experts))
        self._chosen_count = config.experts_per_token
        self.loads_e: Tensor | None = None
        """Tokens per expert in the last forward pass, relative to the mean."""

    def forward(self, x_nd: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return each token's experts, their weights, and the token count of each expert."""
        with torch.autocast(x_nd.device.type, enabled=False):
            scores_ne = F.linear(x_nd.float(), self.weight.float()).sigmoid()
        with torch.no_grad():
            chosen_nk = (scores_ne + self.e_score_correction_bias).topk(self._chosen_count).indices
            chosen = chosen_nk.flatten()
            # torch.bincount would synchronize with the GPU twice
            counts_e = scores_ne.new_zeros(len(self.weight))
            counts_e.scatter_add_(0, chosen, scores_ne.new_ones(chosen.shape))
            self.loads_e = counts_e * (len(self.weight) / chosen_nk.numel())
        shares_nk = scores_ne.gather(1, chosen_nk)
        return chosen_nk, shares_nk / (shares_nk.sum(dim=1, keepdim=True) + 1e-20), counts_e

    def balance(self) -> Tensor:
        """Return a zero-valued loss term whose gradient lowers the bias of overloaded experts."""
        assert self.loads_e is not None, "no forward pass has run"
        pull = (self.e_score_correction_bias * (self.loads_e - 1)).sum() * BALANCE_SIZE
        return pull - pull.detach()


class MoE(nn.Module):
    """One MoE layer: a router, the routed experts and a shared expert."""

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
        order = chosen_nk.flatten().argsort(stable=True)  # grouped by expert
        tokens = order // chosen_nk.shape[1]
        shares = shares_nk.flatten()[order]
        counts = counts_e.int().tolist()
        parts = zip(self._experts, tokens.split(counts), shares.split(counts), strict=True)
        for expert, rows, share in parts:
            if len(rows):
                expert_nd = view.run(expert, x_nd[rows]) * share[:, None]
                out_nd = out_nd.index_add(0, rows, expert_nd.to(out_nd.dtype))
        return out_nd.view(x_btd.shape)


def balance_loads(model: nn.Module) -> Tensor | None:
    """Return the zero-valued load-balancing loss term, or None for a dense model."""
    routers = [module for module in model.modules() if isinstance(module, Router)]
    return torch.stack([router.balance() for router in routers]).sum() if routers else None


def measure_loads(model: nn.Module) -> tuple[float, ...]:
    """Return the 11 deciles of expert load (mean 1) in the last forward pass; none if dense."""
    loads = [module.loads_e for module in model.modules() if isinstance(module, Router)]
    known = [load.cpu() for load in loads if load is not None]
    if not known:
        return ()
    all_loads = torch.cat(known).float()
    deciles = torch.quantile(all_loads, torch.linspace(0, 1, 11))
    return tuple(round(decile, 3) for decile in deciles.tolist())


def upcycle(dense: Mapping[str, Tensor], config: ModelConfig, seed: int) -> dict[str, Tensor]:
    """Return weights of the MoE model `config` that compute what a dense model's do.

    Every expert is a copy of the FFN (sparse upcycling, arXiv 2212.05055). The routed experts'
    weights sum to 1, so they and the shared expert each supply half of the output.
    """
    state = {}
    for name, shape in parameter_shapes(config).items():
        source = re.sub(r"shared_experts\.|experts\.\d+\.", "", name)
        if source not in dense:  # a router
            state[name] = torch.from_numpy(initial_values(config, seed, name, shape))
        else:
            state[name] = dense[source] * (0.5 if "down_proj" in name else 1.0)
    return state
