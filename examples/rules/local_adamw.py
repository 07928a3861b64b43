"""A local optimizer: AdamW in place of Muon, as in DiLoCo (arXiv 2311.08105).

DiLoCo keeps AdamW's moments from round to round. With KEEP_MOMENTS=False, the rule can be audited.
"""

import torch
from lab.compare import Rule

KEEP_MOMENTS = True


class LocalAdamW(Rule):
    settings = {"schedule.learning_rate": 0.0015}

    def __init__(self):
        self.optimizer = None

    def local(self, work):
        parameters = list(work.weights.values())
        if self.optimizer is None or not KEEP_MOMENTS:
            self.optimizer = torch.optim.AdamW(parameters, betas=(0.9, 0.95), weight_decay=0.0)
        self.optimizer.param_groups[0]["lr"] = work.learning_rate

        start = {name: weight.detach().clone() for name, weight in work.weights.items()}
        for _ in work.gradients():
            torch.nn.utils.clip_grad_norm_(parameters, 1.0)
            self.optimizer.step()
        return {name: (start[name] - work.weights[name]) / work.learning_rate for name in start}
