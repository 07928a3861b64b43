"""Direct preference optimization (R. Rafailov et al., arXiv 2305.18290).

    reward(reply) = beta * (log p(reply) - log p_reference(reply))
    loss          = -log sigmoid(reward(chosen) - reward(rejected)),  a mean over the pairs

The reference is the LoRA run's base model. A sample packs whole pairs, each as two documents: the
prompt with the chosen reply, and the prompt with the rejected one.

Shape suffixes: b sample, t position, p pair.
"""

from dataclasses import dataclass

import torch.nn.functional as F
from torch import Tensor

from psyche_p2p.common.errors import DataError
from psyche_p2p.config import RunConfig
from psyche_p2p.model.spec.packing import find_begins
from psyche_p2p.objectives.objective import LOSS, Batch, Columns, Objective, Policy, Terms

ACCURACY = "reward/kind=accuracy"
MARGIN = "reward/kind=margin"


@dataclass(frozen=True)
class DPO(Objective):
    """The objective of packed pairs; a larger `beta` keeps the model closer to its reference."""

    beta: float = 0.1

    def count(self, tokens_bt: Tensor) -> int:
        return int(_count_pairs(tokens_bt).sum())

    def weigh(self, batch: Batch) -> Columns:
        pairs_b = _count_pairs(batch.tokens_bt)
        return {"weight": (1 / pairs_b.sum()).expand(len(batch))}

    def compute(self, policy: Policy, batch: Batch) -> Terms:
        tokens_bt = batch.tokens_bt
        weight = batch.columns["weight"][0]  # the same for every pair
        with policy.as_reference():
            reference_bt = policy.logprobs(tokens_bt)
        rewards_bt = self.beta * (policy.logprobs(tokens_bt) - reference_bt)
        # Add up the tokens' rewards by document. Chosen and rejected replies alternate.
        documents_n = find_begins(tokens_bt[:, :-1]).flatten().cumsum(0) - 1
        rewards_p2 = rewards_bt.new_zeros(2 * batch.count())
        rewards_p2 = rewards_p2.index_add(0, documents_n, rewards_bt.flatten()).view(-1, 2)
        margins_p = rewards_p2[:, 0] - rewards_p2[:, 1]
        return {
            LOSS: weight * -F.logsigmoid(margins_p).sum(),
            ACCURACY: weight * (margins_p > 0).sum(),
            MARGIN: weight * margins_p.sum(),
        }


def make(config: RunConfig) -> DPO:
    return DPO(config.objective.beta)


def _count_pairs(tokens_bt: Tensor) -> Tensor:
    begins_bt = find_begins(tokens_bt[:, :-1])
    documents_b: Tensor = begins_bt.sum(dim=1)
    if not (begins_bt[:, 0] & (documents_b % 2 == 0)).all():
        raise DataError(
            "a sample does not consist of whole preference pairs",
            "prepare pairs with --sample-tokens equal to data.sequence_length",
        )
    return documents_b // 2
