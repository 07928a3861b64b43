"""Token files: discovery in a canonical order, validation and memory mapping.

A file ends in `.bin`, and holds little-endian integers. Files are concatenated in the byte order
of their names, which is the same on every file system; the manifest hashes names, sizes and
contents. A file is opened once and the mapped bytes are the ones that were hashed, so replacing the
path later changes nothing.

In 4-byte tokens, bit 31 is the loss mask: it marks a token that is not predicted, such as a token
of a chat's prompt. In a masked token, bit 30 marks the beginning of a document. In an unmasked
token, bits 24 to 29 hold the token's weight in the loss (`model/spec/packing.py`).

`psyche-peer data prepare` writes a directory with

    shard-00000.bin ...      token ids, one after the other
    shard-00000.bin.blocks   the hashes of the file's 64 KiB chunks
    manifest.txt             the manifest that peers agree on
    about.json               token counts, the tokenizer's digest, and how the rows were packed
    tokenizer.json           a copy of the tokenizer, if there was one
    metadata.jsonl           for packed conversations, the other columns of each one's row
"""

import json
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from itertools import accumulate
from pathlib import Path

import numpy as np
import numpy.typing as npt

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.files import map_file, storage_error, translate_os_errors, write_atomically
from psyche_p2p.common.text import is_printable, make_printable
from psyche_p2p.crypto.hashing import DIGEST_BYTES
from psyche_p2p.data.manifest import (
    BLOCK_BYTES,
    BLOCKS_SUFFIX,
    BlockHasher,
    Manifest,
    ManifestEntry,
    count_blocks,
    decode_manifest,
    digest_of_blocks,
    encode_manifest,
    is_block,
)
from psyche_p2p.model.spec.packing import BEGINS, WEIGHT_MASK

Tokens = npt.NDArray[np.integer]
Progress = Callable[[int], None]
"""A progress callback; it receives the number of newly verified bytes."""
Skipped = dict[str, tuple[int, str]]
"""Skipped rows by reason: their count, and the location of the first."""
CUT = "cut"
"""The key in `Skipped` for rows that were kept, but cut to the length of a sample."""
DROPPED = "the chat template drops"
"""The start of the keys in `Skipped` for rows that were kept, but without a part of their text."""
TOO_LONG = "that exceed the sequence length"
"""The key in `Skipped` for rows that were skipped because they are too long and cannot be cut."""
BIN_TYPES: dict[int, np.dtype[np.integer]] = {2: np.dtype("<u2"), 4: np.dtype("<u4")}
READ_ONLY = 1 << 31
"""The loss-mask bit of a 4-byte token: set if the token is an input but not a target."""
MANIFEST = "manifest.txt"
SHARDS = "shard-*.bin"
DATASET_INFO = "about.json"
TOKENIZER = "tokenizer.json"
MAX_MANIFEST_BYTES = 64 << 20
_CHECKED_AT_ONCE = 16 << 20  # bytes
_PROBED_TOKENS = 1 << 20
"""Number of leading tokens inspected to detect a wrong token width."""


@dataclass(frozen=True)
class TokenFile:
    """A validated token file: its manifest entry and its mapped tokens."""

    entry: ManifestEntry
    tokens: Tokens


class JoinedTokens:
    """A lazy concatenation of several files' tokens."""

    def __init__(self, parts: Sequence[Tokens]) -> None:
        self._parts = parts
        self._ends = list(accumulate(len(part) for part in parts))

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def __getitem__(self, span: slice) -> Tokens:
        """Return the tokens of a contiguous span; a copy only if it crosses files."""
        start, stop, step = span.indices(len(self))
        if step != 1:
            raise ValueError("tokens are read forwards, one after the other")
        pieces = [self._parts[part][begin:end] for part, begin, end in self.places(start, stop)]
        return pieces[0] if len(pieces) == 1 else np.concatenate(pieces or [np.empty(0, np.uint16)])

    def places(self, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
        """Yield (file index, start, stop) for every file that a span overlaps."""
        part = bisect_right(self._ends, start)
        while start < stop:
            begin = self._ends[part] - len(self._parts[part])
            end = min(stop, self._ends[part])
            yield part, start - begin, end - begin
            start = end
            part += 1


def open_token_files(
    folder: Path,
    patterns: Sequence[str],
    token_bytes: int,
    vocab_size: int,
    on_progress: Progress = lambda _: None,
) -> tuple[Manifest, JoinedTokens]:
    """Hash, validate and map the files that match the patterns; return manifest and tokens."""
    files: list[TokenFile] = [
        open_token_file(path, name, token_bytes, vocab_size, on_progress)
        for name, path in find_files(folder, patterns, ".bin")
    ]
    tokens = JoinedTokens([file.tokens for file in files])
    if token_bytes == 2:
        _require_no_halves(tokens, vocab_size)
    return Manifest(encoding_of(token_bytes), tuple(file.entry for file in files)), tokens


def find_files(folder: Path, patterns: Sequence[str], suffix: str) -> list[tuple[str, Path]]:
    """Return (manifest name, path) of the files that match the patterns, in manifest order."""
    if not folder.is_dir():
        raise DataError(f"the data directory {str(folder)!r} does not exist", "correct --data-dir")
    if not patterns:
        raise DataError("the run lists no data files", "set data.files in its configuration")
    root = folder.resolve()
    files: dict[str, Path] = {}
    for pattern in patterns:
        matches = dict(_matches(folder, root, pattern, suffix))
        if not matches:
            cause = f"no file below {str(folder)!r} matches {pattern!r}"
            raise DataError(cause, "correct --data-dir, or data.files in the run's file")
        files |= matches
    return sorted(files.items(), key=lambda item: item[0].encode())


def open_token_file(
    path: Path, name: str, token_bytes: int, vocab_size: int, on_progress: Progress
) -> TokenFile:
    """Map a file, hash it, and validate its layout and that all tokens are below `vocab_size`."""
    with translate_os_errors("cannot read the token file", path):
        mapped = map_file(path)
    _require_whole_tokens(name, len(mapped), token_bytes)
    tokens = np.frombuffer(mapped, dtype=BIN_TYPES[token_bytes])
    digest = _check(name, tokens, vocab_size, on_progress)
    return TokenFile(ManifestEntry(name, len(mapped), digest), tokens)


def require_in_vocabulary(name: str, block: Tokens, start: int, vocab_size: int) -> None:
    """Raise a DataError for the first out-of-vocabulary token; `start` is the block's offset."""
    if int(block.max()) < vocab_size and int(block.min()) >= 0:
        return
    position = int(np.flatnonzero((block < 0) | (block >= vocab_size))[0])
    raise DataError(
        f"{name} has token {int(block[position])} at position {start + position}, "
        f"the model's vocabulary has {vocab_size}",
        "tokenize it for this model, or check data.token_bytes and model.vocab_size",
    )


def _require_no_halves(tokens: JoinedTokens, vocab_size: int) -> None:
    """Raise a DataError if 4-byte tokens are being read as twice as many 2-byte tokens.

    Such halves can all be in the vocabulary, so the range check may miss the mistake. It shows in
    that every second value is the upper half of a token, and therefore small.
    """
    halves = tokens[:_PROBED_TOKENS]
    without_marks = (BEGINS >> 16) - 1  # the loss mask and BEGINS are an upper half's top bits
    lower = halves[::2]
    upper = halves[1::2] & without_marks
    largest_upper = (vocab_size - 1) >> 16
    if len(upper) and int(upper.max()) <= largest_upper < int(lower.max()):
        raise DataError(
            "the run's tokens have 2 bytes, and those in its files seem to have 4",
            "set data.token_bytes = 4",
        )


def ids_of(tokens: Tokens) -> Tokens:
    """Return a file's token ids, without the bits for loss mask, document start and weight."""
    if tokens.dtype != BIN_TYPES[4]:
        return tokens
    is_target = tokens < READ_ONLY
    return np.where(is_target, tokens & ~np.uint32(WEIGHT_MASK), tokens & (BEGINS - 1))


def encoding_of(token_bytes: int) -> str:
    """Return the manifest's encoding name for tokens of this width."""
    return f"uint{8 * token_bytes}-le"


@dataclass(frozen=True, slots=True)
class DatasetInfo:
    """The content of about.json: statistics and provenance of a prepared dataset."""

    tokens: int
    documents: int
    text_bytes: int
    token_bytes: int
    vocab_size: int
    highest_token: int
    separator: str
    """The token after each document; empty if there is none."""
    encoder: str
    """The digest of the encoder, in hex."""
    fingerprint: str
    """The hash of all inputs and settings, by which a repeated preparation knows its own output."""
    skipped: Skipped = field(default_factory=dict)
    sample_tokens: int = 0
    """The sample length in tokens to which chats were aligned, so that none spans two samples; 0 if
    the tokens were not aligned.
    """
    is_truncated: bool = False
    """Whether reading stopped before the input's end, because there were enough tokens."""
    longest_row: int = 0
    """The sample length with which no chat or pair would be truncated or skipped."""
    heldout_tail: int = 0
    """The number of samples at the end that contain the held-out rows; 0 if any samples will do."""
    loss_tokens: dict[str, int] = field(default_factory=dict)
    """For packed chats: the tokens of each input file that count in the loss."""


def describe_skipped(skipped: Skipped) -> Iterator[str]:
    """Yield one line for each reason why rows were skipped or cut, or lost a part."""
    for reason, (count, first) in skipped.items():
        what = f"skipped {count} rows {reason}"
        if reason == CUT:
            rows = "1 row that exceeds" if count == 1 else f"{count} rows that exceed"
            what = f"truncated {rows} the sequence length"
        elif reason.startswith(DROPPED):
            rows = "1 row" if count == 1 else f"{count} rows"
            what = f"warning: {make_printable(reason)}, or a part of it, in {rows}"
        yield f"{what}, the first is {first}"


def write_corpus(folder: Path, manifest: Manifest, info: DatasetInfo) -> None:
    """Write about.json and then the manifest, whose presence marks the dataset as complete."""
    write_atomically(folder / DATASET_INFO, (json.dumps(asdict(info), indent=1) + "\n").encode())
    write_atomically(folder / MANIFEST, encode_manifest(manifest))


def read_manifest(folder: Path) -> Manifest:
    """Read the manifest of a prepared dataset."""
    path = folder / MANIFEST
    try:
        with path.open("rb") as file:
            data = file.read(MAX_MANIFEST_BYTES)
    except FileNotFoundError as error:
        cause = f"{str(folder)!r} has no {MANIFEST}"
        raise DataError(cause, "create it with psyche-peer data prepare") from error
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    return decode_manifest(data, repr(str(path)))


def read_dataset_info(folder: Path) -> DatasetInfo:
    """Read the about.json of a prepared dataset."""
    path = folder / DATASET_INFO
    try:
        data = path.read_bytes()
    except FileNotFoundError as error:
        cause = f"{str(folder)!r} has no {DATASET_INFO}"
        raise DataError(cause, "create it with psyche-peer data prepare") from error
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    return decode_dataset_info(data, str(path))


def decode_dataset_info(data: bytes, source: str) -> DatasetInfo:
    """Decode an about.json, which `source` names in an error."""
    try:
        return DatasetInfo(**json.loads(data))
    except (ValueError, TypeError) as error:
        raise DataError(f"{source!r} is damaged", "prepare the data again") from error


def find_packing(folder: Path, patterns: Sequence[str]) -> DatasetInfo | None:
    """Return the about.json of the token files that match, if they hold packed rows.

    Raises DataError unless they are one whole packed dataset. Only then do the samples begin where
    they were packed, and only then do the held-out rows come last.
    """
    paths = {path for _, path in find_files(folder, patterns, ".bin")}
    for parent in sorted({path.parent for path in paths if path.match(SHARDS)}):
        if not (parent / DATASET_INFO).exists():
            continue
        info = read_dataset_info(parent)
        if not info.sample_tokens:
            continue
        if paths != set(parent.glob(SHARDS)):
            raise DataError(
                f"{str(parent)!r} holds packed rows, so `files` must match all of its token files "
                "and no others",
                'to train on several datasets, use data.provider = "mixture"',
            )
        return info
    return None


def find_bad_files(folder: Path, manifest: Manifest, on_progress: Progress) -> Iterator[str]:
    """Yield a one-line description of each token file that does not match the manifest."""
    for entry in manifest.entries:
        problem = _problem_of(folder / entry.name, entry, on_progress)
        if problem:
            yield f"{entry.name} {problem}"


def are_hashes_of(hashes: bytes, entry: ManifestEntry) -> bool:
    """Return True if a list of chunk hashes matches a manifest entry."""
    expected_bytes = count_blocks(entry.size_bytes) * DIGEST_BYTES
    return len(hashes) == expected_bytes and digest_of_blocks(hashes) == entry.digest


def _matches(folder: Path, root: Path, pattern: str, suffix: str) -> Iterator[tuple[str, Path]]:
    """Yield the files that match a pattern; symbolic links must stay inside the directory.

    The run's founder writes the pattern, and must not reach the operator's other files with it.
    """
    parts = Path(pattern).parts
    try:
        for depth in range(1, len(parts)):  # level by level, so that glob lists nothing outside
            for parent in filter(Path.is_dir, folder.glob("/".join(parts[:depth]))):
                _resolve_inside(folder, root, parent)
        paths = [path for path in folder.glob(pattern) if not path.is_dir()]
    except (ValueError, IndexError, AttributeError) as error:  # pathlib's, by Python's version
        raise DataError(f"{pattern!r} is not a file pattern", "correct data.files") from error
    except OSError as error:
        raise storage_error(f"cannot look for {pattern!r} in", folder, error) from error
    for path in paths:
        name = path.relative_to(folder).as_posix()
        target = _resolve_inside(folder, root, path)
        if not is_printable(name):  # not UTF-8, or with a line break in it
            raise DataError(f"the file name {name!r} cannot be printed", "rename the file")
        if not name.endswith(suffix):
            cause = f"{pattern!r} also matches {name}, which is not {suffix}"
            raise DataError(cause, "use a narrower pattern in data.files")
        if not target.is_file():
            raise DataError(f"{name} is not a regular file", "give the data files themselves")
        yield name, target


def _resolve_inside(folder: Path, root: Path, path: Path) -> Path:
    """Resolve the links in a path; raise DataError if they lead out of the data directory."""
    target = _resolve(path)
    if not target.is_relative_to(root):
        name = path.relative_to(folder).as_posix()
        cause = f"{name} is a link to {str(target)!r}, outside the data directory"
        raise DataError(cause, "copy the file, or choose a --data-dir that holds both")
    return target


def _resolve(path: Path) -> Path:
    try:
        return path.resolve(strict=True)
    except (OSError, RuntimeError) as error:  # a link loop raises either, by Python version
        cause = f"{str(path)!r} is a broken link"
        raise DataError(cause, "fix or remove the link") from error


def _require_whole_tokens(name: str, size_bytes: int, token_bytes: int) -> None:
    if size_bytes < token_bytes:
        raise DataError(f"{name} contains no tokens", "remove it, or write it again")
    if size_bytes % token_bytes:
        raise DataError(
            f"{name} has {size_bytes} bytes, not a multiple of {token_bytes}",
            "it is truncated or damaged: copy it again, or check data.token_bytes",
        )


def _check(name: str, tokens: Tokens, vocab_size: int, on_progress: Progress) -> bytes:
    """Return a file's digest. Raises DataError at the first out-of-vocabulary token."""
    hasher = BlockHasher()
    per_block = _CHECKED_AT_ONCE // tokens.itemsize
    for start in range(0, len(tokens), per_block):
        block = tokens[start : start + per_block]
        hasher.update(block.data.cast("B"))
        require_in_vocabulary(name, ids_of(block), start, vocab_size)
        on_progress(block.nbytes)
    return digest_of_blocks(hasher.finish())


def _problem_of(path: Path, entry: ManifestEntry, on_progress: Progress) -> str | None:
    """Return what is wrong with a file, worded to follow its name; None if it is intact."""
    hashes_path = path.with_name(path.name + BLOCKS_SUFFIX)
    try:
        size_bytes = path.stat().st_size
        hashes = hashes_path.read_bytes() if hashes_path.exists() else b""
        if size_bytes != entry.size_bytes:
            return f"has {size_bytes} bytes, the manifest says {entry.size_bytes}"
        if not are_hashes_of(hashes, entry):
            return f"cannot be verified: {hashes_path.name} is missing or damaged"
        bad = list(_bad_blocks(path, hashes, on_progress))
    except FileNotFoundError:
        return "is missing"
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    if not bad:
        return None
    where = f"from byte {bad[0] * BLOCK_BYTES}"
    return f"is damaged: {len(bad)} of {count_blocks(size_bytes)} blocks, the first {where}"


def _bad_blocks(path: Path, hashes: bytes, on_progress: Progress) -> Iterator[int]:
    with path.open("rb") as file:
        for number in range(len(hashes) // DIGEST_BYTES):
            data = file.read(BLOCK_BYTES)
            on_progress(len(data))
            if not is_block(hashes, number, data):
                yield number
