"""Opening a run's result with transformers."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from psyche_p2p.model.checkpoint.peft import is_adapter
from psyche_p2p.model.hf.build import load_pretrained
from psyche_p2p.runs.infer import find_checkpoint


def load_model(path: str | Path, **options: Any) -> tuple[Any, Any]:
    """Load a trained model and its tokenizer with transformers. An adapter is merged into its base.

    Args:
        path: A run's directory, `Result.model`, or any checkpoint or adapter that a peer wrote.
        **options: Passed on to `from_pretrained`, such as `dtype` and `device_map`.

    Returns:
        The `PreTrainedModel` and the tokenizer.

    Raises:
        ModelError: There is no such model.

    Example:
        ```python
        model, tokenizer = psyche_p2p.load_model("my-run/model")
        prompt = tokenizer("Once upon a time", return_tensors="pt")
        output = model.generate(**prompt, max_new_tokens=20)
        print(tokenizer.decode(output[0]))
        ```
    """
    from transformers import AutoTokenizer

    found = find_checkpoint(str(path))
    with TemporaryDirectory() as scratch:
        folder = found.folder
        if is_adapter(folder):
            folder = found.merge_into(Path(scratch, "merged"))
        model = load_pretrained(folder, **options)
        return model, AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
