"""Run lengths in rounds, as tests think of them, converted to the tokens of a configuration."""

from typing import Any

_IN_ROUNDS = (("run", "total"), ("schedule", "warmup"), ("schedule", "decay"))


def convert_rounds_to_tokens(values: dict[str, Any]) -> dict[str, Any]:
    """Replace `total_rounds`, `warmup_rounds` and `decay_rounds` by as many first-size batches."""
    tokens = values["rounds"]["global_batch_size"] * values["data"]["sequence_length"]
    converted = {name: dict(section) for name, section in values.items()}
    for name, key in _IN_ROUNDS:
        if f"{key}_rounds" in converted.get(name, {}):
            converted[name][f"{key}_tokens"] = converted[name].pop(f"{key}_rounds") * tokens
    return converted
