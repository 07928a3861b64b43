"""The default run of `tools/localnet`: the built-in corpus, in a BPE vocabulary of its own.

In the same time, a model learns much more from BPE tokens than from bytes. The run is prepared as
`data prepare` and `run create` would prepare it, without their seconds of measuring and planning.
"""

import os
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer, pre_tokenizers

from lab.localnet.plan import Plan
from lab.text import train_tokenizer
from psyche_p2p.common.files import make_folder, write_atomically
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.builtin import read_builtin_text
from psyche_p2p.data.load import load_samples, pin_data
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.tokenizer_files import describe_tokenizer_files, make_tokenizer_files

DEMO_RUN = Path(__file__).with_name("demo.toml")
TOKENS_FILE = Path("tokens", "speeches.bin")
"""The run's tokens, relative to the network's directory."""


def prepare_demo(plan: Plan, config: RunConfig, folder: Path) -> tuple[Plan, RunConfig]:
    """Write the run's tokens and initial checkpoint; return a plan and a run that use them."""
    data_dir = folder / TOKENS_FILE.parent
    checkpoint = folder / "checkpoint"
    tokenizer = _write_tokens(config, folder / TOKENS_FILE)
    config = pin_data(config, load_samples(config, data_dir))
    config = _write_initial_checkpoint(config, tokenizer, checkpoint)
    return replace(plan, data_dir=data_dir, checkpoint=checkpoint), config


def lacks_data(config: RunConfig) -> bool:
    """Return True for a preset that leaves its token files to the user, if none were pinned."""
    data = config.data
    takes_any_file = any(fnmatch(TOKENS_FILE.name, pattern) for pattern in data.files)
    return takes_any_file and not (data.manifest or data.mirrors)


def supply_speeches(plan: Plan, config: RunConfig, folder: Path) -> tuple[Plan, RunConfig]:
    """Write the corpus as the tokens of a preset; return a plan and a run that use them."""
    data_dir = folder / TOKENS_FILE.parent
    _write_tokens(config, folder / TOKENS_FILE)
    return replace(plan, data_dir=data_dir), pin_data(config, load_samples(config, data_dir))


def _write_tokens(config: RunConfig, path: Path) -> Tokenizer:
    """Train a tokenizer on a quarter of the corpus, and write all of the corpus in its tokens."""
    # After it has used threads, the library prints a warning whenever this process forks.
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    lines = read_builtin_text().decode().splitlines(keepends=True)
    paragraphs = [line for line in lines if line.strip()]
    tokenizer = train_tokenizer(paragraphs[::4], config.model.vocab_size)
    # Otherwise every line and every prompt would gain a leading space.
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokens = np.concatenate([line.ids for line in tokenizer.encode_batch_fast(lines)])
    make_folder(path.parent)
    write_atomically(path, tokens.astype(f"<u{config.data.token_bytes}").tobytes())
    return tokenizer


def _write_initial_checkpoint(config: RunConfig, tokenizer: Tokenizer, folder: Path) -> RunConfig:
    """Write and pin the random weights with the tokenizer, which joiners then fetch."""
    files = make_tokenizer_files(tokenizer.to_str().encode(), end_of_text="")
    pins = {
        "model.pretrained.files": describe_tokenizer_files(files),
        "resume.param_root": initial_roots(config)[-1].hex(),
    }
    config = with_changes(config, pins)
    state = initial_state(config.model, config.run.seed)
    write_checkpoint(folder, config.model, state, options=WriteOptions(tokenizer_files=files))
    return config
