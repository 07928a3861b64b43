"""Resumable tokenization into token files, with the same output on any machine and after any crash.

The input and output positions are checkpointed every two seconds, and a restart resumes from them.
The checkpoint is written after the tokens are on disk, so a crash loses only the work since. A
file is named `shard-00007.bin.part` until it is complete and its chunk hashes are written; on
resuming, it is truncated to the checkpointed length.

Chats and pairs take two passes, because they are shuffled before they are packed. The first pass
tokenizes them into a spool file, and resumes as above. The second packs them into token files. It
takes a small part of the time, so it has no checkpoints, and is repeated after a crash.
"""

import dataclasses
import fcntl
import json
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import accumulate, chain, islice
from pathlib import Path

import numpy as np

from psyche_p2p.common.clock import Clock, SystemClock
from psyche_p2p.common.errors import DataError, StorageError
from psyche_p2p.common.files import storage_error, translate_os_errors, write_atomically
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.data.load import choose_heldout_fraction
from psyche_p2p.data.manifest import Manifest, ManifestEntry
from psyche_p2p.data.prepare.documents import (
    Cursor,
    InputFile,
    Piece,
    SourceListing,
    find_sources,
    name_sources,
    read_first,
    read_pieces,
)
from psyche_p2p.data.prepare.encoders import Encoder, Ids, TokenizerEncoder
from psyche_p2p.data.prepare.first_fit import (
    OPEN_SAMPLES,
    draw_order,
    measure_row,
    pack_first_fit,
    pad,
    split_rows,
    truncate_chats,
)
from psyche_p2p.data.prepare.formats import InputError
from psyche_p2p.data.prepare.metadata import METADATA, METADATA_SPOOL, make_records, write_metadata
from psyche_p2p.data.prepare.prompts import read_prompts
from psyche_p2p.data.prepare.records import TEXT_FIELD, Content
from psyche_p2p.data.prepare.slices import slice_rows
from psyche_p2p.data.prepare.splits import Selection
from psyche_p2p.data.prepare.writers import AGAIN, SPOOL, Spool, SpoolEnd, TokenFileWriter
from psyche_p2p.data.samples import PADDING, count_heldout, without_prediction
from psyche_p2p.data.tokens import (
    BIN_TYPES,
    CUT,
    DATASET_INFO,
    DROPPED,
    MANIFEST,
    READ_ONLY,
    TOKENIZER,
    TOO_LONG,
    DatasetInfo,
    Skipped,
    describe_skipped,
    encoding_of,
    find_bad_files,
    read_dataset_info,
    read_manifest,
    write_corpus,
)
from psyche_p2p.model.spec.packing import to_ids

DEFAULT_FILE_BYTES = 128 << 20
PREPARE_CHECKPOINT = "prepare.json"
MEGATRON = "megatron"
"""The subdirectory of the optional Megatron export."""
_NO_ANSWER = "without an answer"
_SAVE_EVERY_S = 2.0
_BATCH_BYTES = 2 << 20
"""The input that is encoded at once: 32 pieces, and about a second of one core. It is the same on
every machine, because `Preparation.enough_tokens` ends the output after a whole batch.
"""
_SAMPLES_PER_WRITE = 64
_SPOOLED_TOKEN = np.dtype("<i4")
"""Signed, because a token that is masked from the loss is negative."""
_WORK_FILES = (PREPARE_CHECKPOINT, SPOOL, METADATA_SPOOL)
_INFO_FILES = (DATASET_INFO, TOKENIZER, METADATA)
_TOKEN_FILES = ("shard-*.bin", "shard-*.bin.part", "shard-*.bin.blocks")
_START_OVER = f"choose another --out, or {AGAIN}"
_OBJECTIVES = {
    Content.TEXT: "cross_entropy",
    Content.CHAT: "cross_entropy",
    Content.PAIR: "dpo",
    Content.PROMPT: "grpo",
}
OnDone = Callable[[int], None]
"""A progress callback; it receives the input bytes done so far, out of `Preparation.size_bytes`."""
Reader = Callable[[Sequence[InputFile], Cursor, str | None], Iterator[Piece]]


@dataclass(frozen=True, slots=True)
class EncodedRows:
    """The chats or pairs of a batch, before they are fitted to the length of a sample."""

    pieces: list[Piece]
    chats: list[list[Ids]]
    """The arrays of each piece."""
    after: Cursor
    dropped: Sequence[tuple[str, str]]
    """Each part that the chat template drops, and the location of its row."""


@dataclass(frozen=True, slots=True)
class EncodingBatch:
    """Pieces that are encoded together, and where the next batch begins."""

    pieces: list[Piece]
    tokens: list[Ids]
    """One array per row, or a single array for all the text."""
    after: Cursor
    skipped: Sequence[tuple[str, str]] = ()
    """The reason and location of each skipped row."""
    untruncated: EncodedRows | None = None
    """For packed chats or pairs: what the tokenizer returned, which suits any sample length."""

    @property
    def token_count(self) -> int:
        return sum(map(len, self.tokens))


@dataclass(frozen=True, slots=True)
class Preparation:
    """The inputs and settings of a dataset preparation."""

    sources: list[InputFile]
    field: str | None
    """The column of the text or chats; None if whole rows are read."""
    encoder: Encoder
    file_bytes: int = DEFAULT_FILE_BYTES
    content: Content = Content.TEXT
    read: Reader = read_pieces
    left_out: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The skipped files of the input directories, each with the reason."""
    make_batches: Callable[[Preparation, Cursor], Iterator[EncodingBatch]] | None = None
    """A custom batcher, for formats whose pieces are rows that may be skipped."""
    sample_tokens: int = 0
    """The length of a sample in tokens, or 0 to write the tokens without regard to samples. If it
    is set, chats are packed so that none spans two samples. Longer chats are cut; longer pairs and
    SYNTH rows are skipped.
    """
    enough_tokens: int | None = None
    """Reading stops after the batch with which so many tokens are kept; None reads everything.

    Skipped rows and the cut ends of chats do not count, or the data could fall short of a budget.
    """
    shuffle_seed: int = 0
    """The seed of the order in which chats and pairs are packed."""
    encoded_rows: Mapping[Cursor, EncodedRows] = dataclasses.field(default_factory=dict)
    """The batches that are encoded already, by the cursor at which each begins."""
    heldout_fraction: float | None = None
    """The share of rows to hold out if the template splits rows; None chooses it by their size."""
    context_tokens: int | None = None
    """The context length of the run's model; None outside a run."""
    keeps_metadata: bool = False
    """Whether to write metadata.jsonl. Each array of a batch must then be one row's chats."""

    def pack_with_metadata(self, sample_tokens: int) -> Preparation:
        """Return the plan that packs these chats, and keeps the other columns of their rows."""
        read = partial(read_pieces, with_metadata=True)
        return dataclasses.replace(
            self, sample_tokens=sample_tokens, read=read, keeps_metadata=True
        )

    @property
    def is_shuffled(self) -> bool:
        """Whether the rows are shuffled before they are packed.

        A GRPO prompt fills a sample by itself, so the run's shuffle of samples is enough. SYNTH's
        conversations keep the order of their rows.
        """
        has_chats = self.content in (Content.CHAT, Content.PAIR) and self.make_batches is None
        return has_chats and self.sample_tokens > 0

    def is_enough(self, tokens: int) -> bool:
        """Return whether reading stops once so many tokens are kept."""
        return self.enough_tokens is not None and tokens >= self.enough_tokens

    def advise_length(self, longest_row: int) -> str:
        """Say how to keep the rows that exceed a sample."""
        need = f"the longest row needs {longest_row:,} tokens"
        if self.context_tokens is not None and longest_row > self.context_tokens:
            limit = f"the model's context limits --sequence-length to {self.context_tokens}"
            return f"{need}, but {limit}: shorten such rows, or choose another model"
        # The command is named, since `run continue` has no such option.
        option = "run create --sequence-length" if self.context_tokens else "--sample-tokens"
        return f"{need}; to keep all rows, at the cost of memory, use {option} {longest_row}"

    @property
    def objective(self) -> str:
        """The name of the objective that this data is for."""
        return _OBJECTIVES[self.content]

    @property
    def token_bytes(self) -> int:
        """Bytes per token; only 4 bytes have room for the loss-mask bit."""
        return 2 if self.encoder.vocab_size <= 1 << 16 and self.content is Content.TEXT else 4

    @property
    def size_bytes(self) -> int:
        """The size of the input files; of a slice, only that of its rows."""
        return sum(source.selected_bytes for source in self.sources)

    @property
    def fingerprint(self) -> str:
        """A hash of every input and setting that could change the tokens, but not where they end.

        `enough_tokens` is left out so that work resumes although it differs: with a budget in
        minutes, it follows from a speed that is measured anew.
        """
        files = (
            f"{s.name}/{s.size_bytes}/{s.changed}/{s.begin}/{s.end}".encode() for s in self.sources
        )
        column = "*" if self.field is None else self.field
        settings = [self.encoder.digest, column.encode(), str(self.file_bytes).encode()]
        if self.sample_tokens:
            settings.append(f"{self.sample_tokens}/{OPEN_SAMPLES}".encode())
        if self.is_shuffled:
            settings.append(f"seed {self.shuffle_seed}, held out {self.heldout_fraction}".encode())
        # Only SYNTH has its own batcher. It labels each row with a reasoning effort, by the third
        # of all reasoning lengths that the row falls into.
        if self.make_batches:
            settings.append(b"thirds")
        if self.keeps_metadata:
            settings.append(b"metadata")
        return hash_parts("data preparation", *settings, *files).hex()


def plan_preparation(
    places: Sequence[str | Path],
    encoder: Encoder,
    field: str = TEXT_FIELD,
    selection: Selection | None = None,
) -> Preparation:
    """Plan the tokenization of the text, chats or pairs at these paths, URLs or hub names."""
    sources, left_out = _select(places, field, selection)
    content = read_first(sources, field).content
    return Preparation(
        sources, field, encoder, DEFAULT_FILE_BYTES, content=content, left_out=left_out
    )


def plan_prompts(
    places: Sequence[str | Path], encoder: Encoder, selection: Selection | None = None
) -> Preparation:
    """Plan the tokenization of GRPO's prompts, which keep their rows for the rewards."""
    sources, left_out = _select(places, None, selection)
    read_first(sources, field=None)  # refuses an unreadable file now
    return Preparation(sources, None, encoder, content=Content.PROMPT, left_out=left_out)


def _select(
    places: Sequence[str | Path], field: str | None, selection: Selection | None
) -> SourceListing:
    """List the files of a split, or those parts of them that its slice selects."""
    rows = None if selection is None else selection.parse_rows()
    listing = find_sources(places, field, selection=selection)
    return listing if rows is None else listing._replace(sources=slice_rows(listing.sources, rows))


@dataclass(slots=True)
class PrepareCheckpoint:
    """The saved progress; all before the cursor is in token files, `open_samples` or the spool."""

    fingerprint: str
    cursor: Cursor = Cursor(0, 0)  # noqa: RUF009 -- a tuple, which cannot change
    part_bytes: int = 0
    """The length of the incomplete file."""
    tokens: int = 0
    encoded_tokens: int = 0
    """The kept tokens of all batches, without the padding between chats."""
    documents: int = 0
    text_bytes: int = 0
    highest_token: int = 0
    skipped: Skipped = field(default_factory=dict)
    files: list[tuple[str, int, str]] = field(default_factory=list)
    """The name, size and hex digest of each complete file."""
    open_samples: list[Ids] = field(default_factory=list)
    """The samples that may still take a chat, oldest first. They are not written or counted yet."""
    spool_end: SpoolEnd = field(default_factory=SpoolEnd)
    metadata_end: SpoolEnd = field(default_factory=SpoolEnd)
    has_split_rows: bool = False
    """Whether the chat template has made several chats of any row."""
    longest_row: int = 0
    heldout_tail: int = 0
    loss_tokens: dict[str, int] = field(default_factory=dict)


def prepare(
    plan: Preparation,
    folder: Path,
    *,
    again: bool = False,
    on_done: OnDone = lambda _: None,
    clock: Clock | None = None,
) -> Manifest:
    """Tokenize a plan's inputs into `folder`, resuming earlier work, and return the manifest.

    With `again`, the output of an earlier preparation is removed first. Unusable input leaves
    nothing behind, since a preparation cannot resume once an input has been corrected.
    """
    with _locked(folder):
        if again or _is_too_short(plan, folder):
            _remove(folder, (MANIFEST, *_WORK_FILES, *_INFO_FILES, *_TOKEN_FILES))
        if (folder / MANIFEST).exists():
            return _read_finished(plan, folder)
        progress = _read_checkpoint(folder, plan.fingerprint)
        entries = [ManifestEntry(name, size, bytes.fromhex(d)) for name, size, d in progress.files]
        _require_intact(folder, Manifest("", tuple(entries)))
        writer = TokenFileWriter(folder, plan.file_bytes, entries)
        try:
            writer.resume(progress.part_bytes)
            _write_all(plan, folder, progress, writer, on_done, clock or SystemClock())
            writer.finish_file()
            return _finish(plan, folder, progress, entries)
        except InputError:
            _remove(folder, (*_WORK_FILES, *_TOKEN_FILES))
            with suppress(OSError):  # it holds other files
                folder.rmdir()
            raise
        finally:
            writer.close()


def _remove(folder: Path, patterns: Sequence[str]) -> None:
    """Remove the files that match these patterns, in order.

    If the manifest is among the patterns, the Megatron export is removed too.
    """
    with translate_os_errors("cannot empty", folder):
        for path in [path for pattern in patterns for path in folder.glob(pattern)]:
            path.unlink()
        if MANIFEST in patterns and (folder / MEGATRON).exists():
            shutil.rmtree(folder / MEGATRON)


def _write_all(
    plan: Preparation,
    folder: Path,
    progress: PrepareCheckpoint,
    writer: TokenFileWriter,
    on_done: OnDone,
    clock: Clock,
) -> None:
    """Encode and write everything after the cursor of `progress`, which is updated and saved."""
    # `before[i]` is the total size in bytes of the inputs before input number i.
    before = [0, *accumulate(source.selected_bytes for source in plan.sources)]
    names = name_sources(plan.sources) if plan.is_shuffled else []
    spool = Spool(folder / SPOOL, progress.spool_end)
    metadata = Spool(folder / METADATA_SPOOL, progress.metadata_end)
    if plan.is_shuffled:
        spool.resume()
    if plan.keeps_metadata:
        metadata.resume()
    saved_s = clock.monotonic_s()
    on_done(_count_done_bytes(plan, before, progress.cursor))
    for batch in _encoded(plan, progress.cursor, progress.encoded_tokens):
        if plan.keeps_metadata:
            metadata.append(make_records(batch.pieces, batch.tokens))
            progress.metadata_end = metadata.end
        if plan.is_shuffled:
            spool.append(row.astype(_SPOOLED_TOKEN).tobytes() for row in batch.tokens)
            progress.spool_end = spool.end
            _count_rows(batch, names, progress)
        elif plan.sample_tokens:
            _write_packed(plan, batch.tokens, progress, writer)
        else:
            _write_tokens(plan, batch.tokens, progress, writer)
        progress.cursor = batch.after
        progress.encoded_tokens += batch.token_count
        progress.documents += sum(piece.ends_document for piece in batch.pieces)
        progress.text_bytes += sum(len(piece.data) for piece in batch.pieces)
        for reason, place in batch.skipped:
            count, first = progress.skipped.get(reason, (0, place))
            progress.skipped[reason] = (count + 1, first)
        done_bytes = _count_done_bytes(plan, before, progress.cursor)
        if plan.enough_tokens is not None:  # the work ends with the input or the limit
            share = min(1.0, progress.encoded_tokens / plan.enough_tokens)
            done_bytes = max(done_bytes, round(share * before[-1]))
        on_done(done_bytes)
        if clock.monotonic_s() - saved_s >= _SAVE_EVERY_S:
            _save(folder, progress, writer)
            saved_s = clock.monotonic_s()
    if plan.is_shuffled:
        _save(folder, progress, writer)
        _remove(folder, _TOKEN_FILES)  # left by a second pass that was interrupted
        _write_shuffled(plan, spool, progress, writer)
    _close_samples(plan, progress, writer)
    if plan.sample_tokens and progress.tokens:
        # A sample is read together with the token that follows it, so the last needs one more.
        _write_tokens(plan, [np.array([PADDING])], progress, writer)


def _count_rows(batch: EncodingBatch, names: list[str], progress: PrepareCheckpoint) -> None:
    assert batch.untruncated is not None, "the batch has chats or pairs"
    for chats in batch.untruncated.chats:
        progress.has_split_rows |= len(chats) > 1
        progress.longest_row = max(progress.longest_row, measure_row(chats))
    for piece, row in zip(batch.pieces, batch.tokens, strict=True):
        assert piece.after is not None, "reading can resume after every row"
        if piece.content is Content.CHAT:  # DPO's loss is a mean over pairs, not over tokens
            name = names[piece.after.input]
            progress.loss_tokens[name] = progress.loss_tokens.get(name, 0) + int((row >= 0).sum())


def _write_shuffled(
    plan: Preparation, spool: Spool, progress: PrepareCheckpoint, writer: TokenFileWriter
) -> None:
    records = spool.read(partial(draw_order, seed=plan.shuffle_seed))
    rows = (np.frombuffer(record, _SPOOLED_TOKEN).astype(np.int64) for record in records)
    if progress.has_split_rows:
        _write_split_rows(plan, rows, progress, writer)
    else:
        _write_packed(plan, rows, progress, writer)


def _write_split_rows(
    plan: Preparation, rows: Iterator[Ids], progress: PrepareCheckpoint, writer: TokenFileWriter
) -> None:
    """Pack the rows to train on, and then the held-out rows into samples of their own.

    A row's later chats repeat its earlier replies, so holding out random samples would leak them.
    """
    fraction = plan.heldout_fraction
    if fraction is None:
        fraction = choose_heldout_fraction(progress.encoded_tokens // plan.sample_tokens)
    trained_rows = max(1, progress.documents - count_heldout(progress.documents, fraction))
    _write_packed(plan, split_rows(islice(rows, trained_rows)), progress, writer)
    _close_samples(plan, progress, writer)
    trained_tokens = progress.tokens
    _write_packed(plan, split_rows(rows), progress, writer)
    _close_samples(plan, progress, writer)
    progress.heldout_tail = (progress.tokens - trained_tokens) // plan.sample_tokens


def _close_samples(plan: Preparation, progress: PrepareCheckpoint, writer: TokenFileWriter) -> None:
    samples = [pad(sample, plan.sample_tokens) for sample in progress.open_samples]
    _write_tokens(plan, samples, progress, writer)
    progress.open_samples.clear()


def _count_done_bytes(plan: Preparation, before: Sequence[int], cursor: Cursor) -> int:
    """Return the input bytes up to a cursor; `before` has those up to each input."""
    if cursor.input == len(plan.sources):
        return before[-1]
    source = plan.sources[cursor.input]
    # A position in a compressed or converted file can lie beyond the file's size.
    within = min(max(0, cursor.position - source.begin), source.selected_bytes)
    return before[cursor.input] + within


def _write_packed(
    plan: Preparation, chats: Iterable[Ids], progress: PrepareCheckpoint, writer: TokenFileWriter
) -> None:
    """Pack chats, and write all samples but those that remain in `progress.open_samples`."""
    closed = pack_first_fit(chats, progress.open_samples, plan.sample_tokens)
    while samples := list(islice(closed, _SAMPLES_PER_WRITE)):
        _write_tokens(plan, samples, progress, writer)


def _write_tokens(
    plan: Preparation, parts: Sequence[Ids], progress: PrepareCheckpoint, writer: TokenFileWriter
) -> None:
    if not parts:
        return
    tokens = np.concatenate(parts)
    writer.write(_pack(tokens, plan.token_bytes))
    progress.tokens += len(tokens)
    progress.highest_token = max(progress.highest_token, int(to_ids(tokens).max(initial=0)))


def read_batches(plan: Preparation) -> Iterator[EncodingBatch]:
    """Encode a dataset in the batches of `prepare`, without writing it or stopping at a limit."""
    return _make_batches(plan, Cursor(0, 0))


def _pack(ids: Ids, token_bytes: int) -> bytes:
    """Serialize tokens. A masked one, `~token` in memory, gets the bit READ_ONLY on disk."""
    if (ids < 0).any():
        ids = np.where(ids < 0, without_prediction(ids) + READ_ONLY, ids)
    return ids.astype(BIN_TYPES[token_bytes]).tobytes()


def _save(folder: Path, progress: PrepareCheckpoint, writer: TokenFileWriter) -> None:
    writer.save()  # first, so that the checkpoint never counts tokens that a crash could lose
    progress.part_bytes = writer.part_bytes
    progress.files = [
        (entry.name, entry.size_bytes, entry.digest.hex()) for entry in writer.entries
    ]
    values = asdict(progress) | {"open_samples": [ids.tolist() for ids in progress.open_samples]}
    write_atomically(folder / PREPARE_CHECKPOINT, json.dumps(values).encode())


def _encoded(plan: Preparation, start: Cursor, tokens: int) -> Iterator[EncodingBatch]:
    """Yield the batches in order, encoding the next while the caller writes the current one.

    `tokens` were encoded before `start`. Nothing is read beyond the batch that makes them enough.
    """
    batches = (plan.make_batches or _make_batches)(plan, start)

    def encode_next(tokens: int) -> EncodingBatch | None:
        return None if plan.is_enough(tokens) else next(batches, None)

    with ThreadPoolExecutor(1) as worker:
        ahead = worker.submit(encode_next, tokens)
        while (batch := ahead.result()) is not None:
            tokens += batch.token_count
            ahead = worker.submit(encode_next, tokens)
            yield batch


def _make_batches(plan: Preparation, start: Cursor) -> Iterator[EncodingBatch]:
    while (rows := plan.encoded_rows.get(start)) is not None:
        yield _fit_chats(rows, plan.sample_tokens)
        start = rows.after
    for pieces, after in group_pieces(plan, start):
        if plan.content is Content.PROMPT:
            yield _fit_prompts(plan, pieces, after)
        elif others := {piece.content for piece in pieces} - {plan.content}:
            has_pairs = Content.PAIR in (plan.content, *others)
            mixed = "preference pairs and other rows" if has_pairs else "plain text and chats"
            raise InputError(f"the data mixes {mixed}", "prepare them separately")
        elif plan.content is Content.TEXT:
            yield EncodingBatch(pieces, [_encode(plan, pieces, start)], after)
        else:
            yield _fit_chats(_encode_rows(plan.encoder, pieces, after), plan.sample_tokens)
        start = after


def group_pieces(plan: Preparation, start: Cursor) -> Iterator[tuple[list[Piece], Cursor]]:
    """Group pieces into batches, each with the cursor after it."""
    pieces: list[Piece] = []
    size_bytes = 0
    for piece in plan.read(plan.sources, start, plan.field):
        pieces.append(piece)
        size_bytes += len(piece.data)
        if size_bytes >= _BATCH_BYTES and piece.after is not None:
            yield pieces, piece.after
            pieces = []
            size_bytes = 0
    if pieces:
        yield pieces, Cursor(len(plan.sources), 0)


def _encode_rows(encoder: Encoder, pieces: list[Piece], after: Cursor) -> EncodedRows:
    if not isinstance(encoder, TokenizerEncoder):
        remedy = "byte-level models accept only text; for others, use `data prepare --tokenizer`"
        raise InputError("chats need a tokenizer with a chat template", remedy)
    rows = encoder.encode_chats(pieces)
    dropped = [
        (f"{DROPPED} {label}", piece.place)
        for piece, row in zip(pieces, rows, strict=True)
        for label in row.dropped
    ]
    return EncodedRows(pieces, [row.chats for row in rows], after, dropped)


def _fit_chats(rows: EncodedRows, length: int) -> EncodingBatch:
    """Fit each chat into a sample, and record the rows that are truncated or skipped."""
    if not length:
        return EncodingBatch(rows.pieces, list(chain(*rows.chats)), rows.after, rows.dropped)
    kept = []
    tokens = []
    losses = list(rows.dropped)
    for piece, chats in zip(rows.pieces, rows.chats, strict=True):
        is_long = measure_row(chats) > length
        cut = truncate_chats(chats, length)
        # A pair is never cut: that would shorten or remove only its rejected reply.
        if not cut or (is_long and piece.content is Content.PAIR):
            losses.append((TOO_LONG if is_long else _NO_ANSWER, piece.place))
            continue
        kept.append(piece)
        tokens.append(np.concatenate(cut))
        if is_long:
            losses.append((CUT, piece.place))
    return EncodingBatch(kept, tokens, rows.after, losses, rows)


def _fit_prompts(plan: Preparation, pieces: list[Piece], after: Cursor) -> EncodingBatch:
    """Encode each prompt and its row as one whole sample."""
    length = plan.sample_tokens
    samples = []
    dropped = []
    for piece, row in zip(pieces, read_prompts(pieces, plan.encoder), strict=True):
        ids = row.encode()
        if len(ids) > length:
            cause = f"{piece.place}: the row needs {len(ids)} tokens, but a sample has {length}"
            raise InputError(cause, "remove the columns that no reward needs")
        samples.append(pad(ids, length))
        dropped += [(f"{DROPPED} {label}", piece.place) for label in row.dropped]
    return EncodingBatch(pieces, samples, after, dropped)


def _encode(plan: Preparation, pieces: list[Piece], start: Cursor) -> Ids:
    try:
        return plan.encoder.encode(pieces)
    except UnicodeDecodeError as error:
        raise InputError(_name_bad_text(plan, pieces, start), "convert it to UTF-8") from error


def _name_bad_text(plan: Preparation, pieces: list[Piece], cursor: Cursor) -> str:
    for piece in pieces:
        try:
            piece.data.decode()
        except UnicodeDecodeError as error:
            name = plan.sources[cursor.input].name
            return f"{name} is not UTF-8: byte {error.start} after byte {cursor.position}"
        cursor = piece.after or cursor
    return "the text is not UTF-8"


def _finish(
    plan: Preparation, folder: Path, progress: PrepareCheckpoint, entries: list[ManifestEntry]
) -> Manifest:
    if not entries:
        cause = "; ".join(
            ["the input contains no usable text", *describe_skipped(progress.skipped)]
        )
        if progress.longest_row > plan.sample_tokens:
            raise InputError(cause, plan.advise_length(progress.longest_row))
        raise InputError(cause, "check the files, and --field")
    manifest = Manifest(encoding_of(plan.token_bytes), tuple(entries))
    has_input_left = progress.cursor.input < len(plan.sources)
    info = DatasetInfo(
        tokens=progress.tokens,
        documents=progress.documents,
        text_bytes=progress.text_bytes,
        token_bytes=plan.token_bytes,
        vocab_size=plan.encoder.vocab_size,
        highest_token=progress.highest_token,
        separator=plan.encoder.separator,
        encoder=plan.encoder.digest.hex(),
        fingerprint=plan.fingerprint,
        skipped=progress.skipped,
        sample_tokens=plan.sample_tokens,
        is_truncated=has_input_left and plan.is_enough(progress.encoded_tokens),
        longest_row=progress.longest_row,
        heldout_tail=progress.heldout_tail,
        loss_tokens=progress.loss_tokens,
    )
    if plan.encoder.source:
        write_atomically(folder / TOKENIZER, plan.encoder.source)
    if plan.keeps_metadata:
        write_metadata(folder, entries, Spool(folder / METADATA_SPOOL, progress.metadata_end))
    write_corpus(folder, manifest, info)
    _remove(folder, _WORK_FILES)
    return manifest


def _is_too_short(plan: Preparation, folder: Path) -> bool:
    """Return whether `folder` holds this plan's tokens, but only as many as a lower limit took."""
    if not (folder / MANIFEST).exists():
        return False
    made = read_dataset_info(folder)
    is_same = made.fingerprint == plan.fingerprint
    return is_same and made.is_truncated and not plan.is_enough(made.tokens)


def _read_finished(plan: Preparation, folder: Path) -> Manifest:
    """Return the manifest of an already complete dataset; raise if another plan produced it."""
    if read_dataset_info(folder).fingerprint != plan.fingerprint:
        raise DataError(f"{str(folder)!r} was prepared from other inputs or settings", _START_OVER)
    _remove(folder, _WORK_FILES)  # left by a crash just after the manifest was written
    return read_manifest(folder)


def _read_checkpoint(folder: Path, fingerprint: str) -> PrepareCheckpoint:
    path = folder / PREPARE_CHECKPOINT
    try:
        values = json.loads(path.read_bytes())
        progress = PrepareCheckpoint(**values)
        progress.cursor = Cursor(*progress.cursor)
        progress.spool_end = SpoolEnd(*progress.spool_end)
        progress.metadata_end = SpoolEnd(*progress.metadata_end)
        progress.files = [
            (str(name), int(size), str(digest)) for name, size, digest in progress.files
        ]
        progress.open_samples = [np.array(ids, np.int64) for ids in progress.open_samples]
    except FileNotFoundError:
        return PrepareCheckpoint(fingerprint)
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    except (ValueError, TypeError) as error:
        raise DataError(f"{str(path)!r} is damaged", _START_OVER) from error
    if progress.fingerprint != fingerprint:
        cause = (
            f"{str(folder)!r} was started with other files, or with another tokenizer or settings"
        )
        raise DataError(cause, _START_OVER)
    return progress


def _require_intact(folder: Path, manifest: Manifest) -> None:
    for line in find_bad_files(folder, manifest, lambda _: None):
        raise DataError(line, AGAIN)


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a directory for this process; the kernel releases the lock if it dies."""
    with translate_os_errors("cannot create", folder):
        folder.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError as error:
        cause = f"another process is preparing {str(folder)!r}"
        raise StorageError(cause, "wait for it, or choose another --out") from error
    finally:
        os.close(descriptor)
