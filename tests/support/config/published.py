"""The config.json of some published models, and runs of them."""

import json
from pathlib import Path
from typing import Any

from psyche_p2p.config import RunConfig
from psyche_p2p.model.nn.hf_config import check_config
from tests.support.coordinator.world import make_config
from tests.support.paths import SUPPORT

PUBLISHED = json.loads((SUPPORT / "config" / "published_models.json").read_text())
"""The keys and sizes of each config.json, by the model's name."""
NO_FILES = Path(__file__).parent


def make_run(name: str = "Qwen3-0.6B", **keys: Any) -> RunConfig:
    """Return an unvalidated run of a published model whose config.json has further keys."""
    model = check_config(PUBLISHED[name], NO_FILES).model
    text = json.dumps(json.loads(model.pretrained.config) | keys)
    model = model.model_copy(
        update={"pretrained": model.pretrained.model_copy(update={"config": text})}
    )
    return make_config().model_copy(update={"model": model})
