"""Import what peers import, so that Python caches the bytecode of just those modules.

Most of the installed modules belong to models and backends that no peer ever loads.
"""

import gc
import pkgutil
from contextlib import suppress
from importlib import import_module

import psyche_p2p

_DEFERRED = (
    "datasets",
    "huggingface_hub._snapshot_download",
    "pyarrow.compute",
    "pyarrow.parquet",
    "tokenizers",
    "transformers.models.auto.modeling_auto",
    # Every other model family adds only a few modules of its own to those of Llama.
    "transformers.models.llama.modeling_llama",
    "transformers.utils.chat_template_utils",
)
"""The libraries that the package imports inside functions, above all for fine-tuning."""


def main() -> None:
    gc.disable()  # imports make many objects, and hardly any garbage
    modules = pkgutil.walk_packages(psyche_p2p.__path__, "psyche_p2p.")
    names = [module.name for module in modules]
    for name in (*names, *_DEFERRED):
        # An extra may be missing, and the observer's libp2p cannot share a process with hivemind.
        with suppress(Exception):
            import_module(name)


if __name__ == "__main__":
    main()
