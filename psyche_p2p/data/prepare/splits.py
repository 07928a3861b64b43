"""The splits and subsets of a dataset, on the Hugging Face hub or in a directory.

`datasets` decides which files they are. It does not read them: its loaders guess types, which
turns the answers `NA`, `007` and `2020-01-01` into nothing, 7.0 and a timestamp. It runs no
loading script either.
"""

import glob
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.common.errors import DataError, PsycheError
from psyche_p2p.common.text import make_printable, redact_url
from psyche_p2p.model.hf.hub import hub_offline_if_unreachable

_HUB_NAME = re.compile(r"(?:hf://datasets/)?(\w[\w.-]*/\w[\w.-]*)/?")
_MAY_NAME_SPLIT = re.compile(r"train|test|val|dev|\d-of-\d")
"""If no path matches this pattern, `datasets` would find no separate splits."""
_TRAIN = "train"
_SLICE = re.compile(r"[\w.-]+\[(?:(-?\d+(?:_\d+)*)(%)?)?:(?:(-?\d+(?:_\d+)*)(%)?)?\]")
"""A split with a slice. Its groups are the start, its percent sign, the stop and its sign."""


@dataclass(frozen=True, slots=True)
class RowSlice:
    """The rows in the brackets of `train[:10%]`, which mean what they do in `datasets`."""

    start: int
    stop: int | None
    is_percent: bool

    @property
    def rows_to_count(self) -> int | None:
        """The number of leading rows after which counting can end; None if all must be counted."""
        if self.is_percent or self.start < 0 or (self.stop or 0) < 0:
            return None
        return self.start + 1 if self.stop is None else self.stop

    def resolve(self, total: int) -> range:
        """Return the numbers of the selected rows among `total` rows."""
        if not self.is_percent:
            return range(total)[self.start : self.stop]
        stop = None if self.stop is None else round(self.stop * total / 100)
        return range(total)[round(self.start * total / 100) : stop]


@dataclass(frozen=True, slots=True)
class Selection:
    """The part of a dataset to read; by default the split `train` of its only subset."""

    split: str = ""
    """A split's name, perhaps with a slice of its rows, as in `train[:10%]`."""
    subset: str = ""

    @property
    def split_name(self) -> str:
        return self.split.partition("[")[0] or _TRAIN

    @property
    def is_whole_dataset(self) -> bool:
        """Whether data without splits and subsets, such as one file, has this part."""
        return self.split_name == _TRAIN and not self.subset

    def parse_rows(self) -> RowSlice | None:
        """Return the slice of the split, or None if it has none.

        Raises:
            DataError: The split is neither a name nor a name with a slice.
        """
        if "[" not in self.split and "+" not in self.split:
            return None
        found = _SLICE.fullmatch(self.split)
        if found is None:
            remedy = "give a single split, such as train[:10%] or train[1000:2000]"
            raise DataError(f"{self.split!r} is neither a split nor a slice of one", remedy)
        start = int(found[1] or 0)
        stop = None if found[3] is None else int(found[3])
        is_percent = bool(found[2] or found[4])  # one sign holds for both bounds
        if is_percent and max(abs(start), abs(stop or 0)) > 100:
            raise DataError(f"{self.split!r} has a bound beyond 100%", "correct --split")
        return RowSlice(start, stop, is_percent)


def find_hub_name(place: str) -> str | None:
    """Return the OWNER/NAME of the hub dataset that `place` names.

    None if `place` has another form, or if OWNER exists locally, which makes it a local path.
    """
    found = _HUB_NAME.fullmatch(place)
    if found is None:
        return None
    is_local = "://" not in place and Path(place).parent.exists()
    return None if is_local else found[1]


def list_hub_files(name: str, selection: Selection) -> list[str]:
    """Return the URLs of a split's files, at the dataset's current revision."""
    cause = f"{name!r} is not a local path, and cannot be loaded from the hub"
    with _asking(name, cause), hub_offline_if_unreachable():
        splits = _read_splits(name, selection.subset)
    return list(splits[_choose_split(name, splits, selection)])


def find_other_splits(folder: str, names: Sequence[str], selection: Selection) -> dict[str, str]:
    """Return the split of each file in a directory that is outside the selected split.

    Args:
        folder: An absolute path or a URL.
        names: The files' paths within it. A file that belongs to no split is returned, with the
            split "none", only if a split or subset is selected or the directory is a copy of a hub
            dataset.
    """
    is_described = _has_configs(Path(folder, "README.md"))
    is_strict = is_described or selection != Selection()
    if not (is_strict or any(map(_MAY_NAME_SPLIT.search, names))):
        return {}  # importing datasets takes seconds
    with _asking(folder, f"cannot determine the splits of {redact_url(folder)!r}"):
        splits = _read_splits(folder, selection.subset) if is_described else _guess_splits(folder)
    if selection.subset and not is_described:
        raise DataError(f"{redact_url(folder)!r} has no subsets", "leave out --subset")
    if len(splits) == 1 and not is_strict:
        return {}
    chosen = _choose_split(folder, splits, selection)
    root = folder.rpartition("://")[2].strip("/")
    found = dict.fromkeys(names, "none") if is_strict else {}
    others = [split for split in splits if split != chosen]
    for split in (*others, chosen):  # a file of several splits counts for the chosen one
        found |= {url.partition(f"{root}/")[2]: split for url in splits[split]}
    return {name: split for name, split in found.items() if split != chosen}


def describe_failure(error: Exception, place: str) -> str:
    """Say why a library could not read a place, without the secrets of any URL.

    Raise the result `from None`, or a traceback would show the library's own message.
    """
    kind = type(error).__name__
    if redact_url(place) == place:
        return redact_url(str(error).strip()) or kind  # a redirect may have led to a signed URL
    # A library may quote any part of the URL in any encoding, so none of its text is safe.
    status = getattr(error, "status", None)
    return f"HTTP status {status}" if isinstance(status, int) else kind


def _has_configs(readme: Path) -> bool:
    """Return whether a README's YAML header lists the dataset's subsets, as on the hub."""
    text = readme.read_text(errors="replace") if readme.is_file() else ""
    return text.startswith("---") and "\nconfigs:" in text.partition("\n---")[0]


def _read_splits(place: str, subset: str) -> dict[str, Sequence[str]]:
    import datasets

    builder = datasets.load_dataset_builder(place, subset or None)
    return {str(split): urls for split, urls in builder.config.data_files.items()}


def _guess_splits(folder: str) -> dict[str, Sequence[str]]:
    from datasets.data_files import DataFilesDict, get_data_patterns

    base = glob.escape(folder)
    found = DataFilesDict.from_patterns(get_data_patterns(base), base)
    return {str(split): urls for split, urls in found.items()}


def _choose_split(place: str, splits: Mapping[str, object], selection: Selection) -> str:
    wanted = selection.split_name
    if wanted not in splits:
        listed = make_printable(", ".join(sorted(splits)))[:200]
        cause = f"{redact_url(place)!r} has no split {wanted!r}; found {listed}"
        raise DataError(cause, "choose one with --split")
    return wanted


@contextmanager
def _asking(place: str, cause: str) -> Iterator[None]:
    """Translate the errors of `datasets` and the hub's client, which are of many kinds."""
    from datasets.utils import disable_progress_bars

    disable_progress_bars()
    try:
        yield
    except PsycheError:
        raise
    except Exception as error:  # noqa: BLE001 - not chained, since it may quote credentials
        message = describe_failure(error, place).partition("Example of usage")[0]
        reason = make_printable(" ".join(message.split()))
        remedy = "check the name and --subset; a gated dataset needs `hf auth login`"
        if type(error) is RuntimeError:  # `datasets` has no class of its own for a loading script
            remedy = "no loading script is ever run: use a copy in parquet or JSON"
        raise DataError(f"{cause}: {reason[:300]}", remedy) from None
