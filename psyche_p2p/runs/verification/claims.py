"""What a run's configuration claims about its past, and how much of that its archive proves.

The owner writes the configuration, and the model card repeats it. So a dishonest owner can state
anything there, without a single false update.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from psyche_p2p.config import DataConfig, ModelConfig
from psyche_p2p.runs.verification.history import ArchivedRun


def describe_data(run: ArchivedRun) -> str:
    """Name a run's data, as far as a re-execution proves where it came from."""
    data = run.config.data
    if data.provider == "builtin":
        return "the built-in State of the Union addresses"
    if data.provider == "http" and data.hub.dataset:
        return f"{data.hub.dataset} on the Hub, at revision {data.hub.revision}"
    return f"files of unproved origin{_quote_title(data)}, with manifest {run.data_manifest.hex()}"


def _quote_title(data: DataConfig) -> str:
    title = data.title or ", ".join(part.name for part in data.parts)
    return f", which the owner calls {title!r}" if title else ""


def list_unproved_claims(runs: Sequence[ArchivedRun]) -> Iterator[str]:
    """Yield the claims of a run and its predecessors that their logs do not support."""
    first = runs[0].config.resume
    if first.run:
        yield f"the archive lacks run {first.run[:16]}, which this one continues"
    elif first.round or first.tokens:
        earlier = f"{first.round:,} earlier rounds with {first.tokens:,} tokens"
        yield f"the run claims {earlier}, but names no run that has trained them"
    for previous, run in pairwise(runs):
        name = run.archive.name
        claimed = run.config.resume.tokens
        logged = previous.config.resume.tokens + previous.count_tokens()
        if claimed > logged:
            yield f"run {name} claims {claimed:,} earlier tokens, but the log has {logged:,}"
        if keys := _list_changed_keys(previous.config.model, run.config.model):
            yield f"run {name} changes the model that it continues: {', '.join(keys)}"


def _list_changed_keys(previous: ModelConfig, model: ModelConfig) -> list[str]:
    # `run continue --quantization` changes only how trainers round the base model.
    ignored = {"lora": {"quantization"}}
    before = previous.model_dump(exclude=ignored)
    after = model.model_dump(exclude=ignored)
    return [f"model.{key}" for key in before if before[key] != after[key]]
