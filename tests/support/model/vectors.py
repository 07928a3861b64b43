"""Golden vectors of the model: its schema, initial weights, parameter roots and sample order."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from psyche_p2p.common.ids import Tier
from psyche_p2p.config import ModelConfig
from psyche_p2p.data.samples import Permutation
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.param_root import ParamTree
from psyche_p2p.model.spec.schema import model_schema, schema_hash

FILE = Path(__file__).parent / "vectors.json"


def compute_vectors(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Compute every output anew from the inputs in the stored vectors."""
    config = ModelConfig(**stored["model"])
    schema, state = model_schema(config), initial_state(config, stored["seed"])
    tree = ParamTree(config)
    tree.update(state)
    tiers = [Tier(tier) for tier in range(config.max_tier + 1)]
    order = stored["permutation"]
    permutation = Permutation(order["size"], order["seed"], order["label"])
    return {
        **stored,
        "schema": dict(schema),
        "schema_hash": schema_hash(schema).hex(),
        "first_weights_f32_be": {
            name: state[name].flatten()[:4].numpy().astype(">f4").tobytes().hex()
            for name in stored["first_weights_f32_be"]
        },
        "param_roots": {str(tier): tree.root(tier).hex() for tier in tiers},
        "group_roots": {str(tier): tree.group_root(tier).hex() for tier in tiers},
        "permutation": {**order, "first": [permutation[index] for index in range(8)]},
    }
