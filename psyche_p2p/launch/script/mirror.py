"""The state mirror: the numbers and tensors that a forward pass can read, and their changes.

Only the host runs the script's callbacks. If one raises a loss weight or updates an EMA teacher,
the workers must follow. So both ends walk from the trainer through attributes, containers, closures
and the globals that the script's code names, and give every variable a path such as
`trainer.model.classifier.weight`. The host sends what has changed since its training began.

No string is ever sent, since it might be a credential; even paths travel as hashes. What the walk
cannot see is listed in docs/launch/own-trainer.md, "What the mirror cannot see".
"""

from __future__ import annotations

import dis
import hashlib
import numbers
import re
import sys
import zlib
from collections import UserDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, is_dataclass
from enum import Enum
from functools import cache, lru_cache, partial
from itertools import accumulate, chain, islice, pairwise
from operator import is_not
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from psyche_p2p.launch.script.exchange.frames import view_bytes

_LIBRARIES = {"torch", "transformers", "accelerate", "peft", "trl", "psyche_p2p"}
_LIGHTNING = {"lightning", "pytorch_lightning", "lightning_fabric"}
_OPAQUE_PACKAGES = {
    *("psyche_p2p", "accelerate", "datasets", "tokenizers", "pyarrow", "pandas", "tqdm", "vllm"),
    *("wandb", "tensorboard", "torchmetrics"),
    *(sys.stdlib_module_names - {"argparse", "collections", "types", "__main__"}),
}
"""Their objects hold data or bookkeeping, and no input of a loss."""
_NOT_MIRRORED = {
    # What the host's loop uses, and each machine's own device, precision and publishing.
    "trainer": re.compile(
        r"callback_handler|control|(train|eval)_dataset|data_collator|processing_class|"
        r"compute_metrics|gather_function|_metrics|_stored_metrics|_logs|_total_train_tokens|"
        r"_buffered_inputs|_memory_tracker|_eval_dataloaders|_tr_loss|is_in_train|"
        r"maybe_activation_offload_context|push_in_progress|hub_model_id|use_cpu_amp|"
        r"place_model_on_device|is_model_parallel"
    ),
    "trainer.state": re.compile(r"log_history|stateful_callbacks"),
    "trainer.args": re.compile(
        r"(hub_|push_to_hub|[bt]f\d\d|fp16|torch_compile).*|report_to|output_dir|"
        r".*_setup_devices|use_cpu|no_cuda|_n_gpu|local_rank|mixed_precision"
    ),
}
_NEVER_MIRRORED = re.compile(
    r"_?(gradient|activation)_checkpointing.*|_.*state_dict.*_hooks|_non_persistent_buffers_set|"
    r"_forward_.*hooks_(with_kwargs|always_called)|"
    r"model_card_data"  # sentence-transformers appends each log line to it
)
_MODULE_TABLES = ("_modules", "_parameters", "_buffers")
_MAX_ITEMS = 10_000
"""A larger container is taken for a dataset or a log."""
_MAX_SETTINGS = 100
"""Beyond this length, nested items count too. A shorter container may hold settings beside data."""
_ROW_DEPTH = 3
"""A dataset holds rows, a row holds columns, and a column holds tokens."""
_MAX_UNDONE_VALUES = 1 << 24
_GROUP_SIZE = 128
_LANES = 251
"""A checksum has this many sums. In a single one, two flipped signs would cancel."""
_ABSENT: Any = object()
_TENSOR = object()


@lru_cache(maxsize=1 << 18)
def name_path(path: str) -> str:
    """Return the name under which a variable travels."""
    return hashlib.blake2b(path.encode(errors="replace"), digest_size=8).hexdigest()


def is_library(module: str | None) -> bool:
    """Return True for a module of the frameworks that the workers were designed for."""
    return (module or "").partition(".")[0] in _LIBRARIES


def is_number(value: object) -> bool:
    """Return True for what is mirrored by value: a number, None, or a tuple of these."""
    if type(value) is tuple:
        return all(map(is_number, value))
    return value is None or type(value) in (bool, int, float)


def compute_checksums(tensors: Iterable[Tensor]) -> list[int]:
    """Hash each tensor's bits, equally on every device, with one synchronization for all.

    `Tensor._version` would miss an edit through `.data`, and a sample would miss an edited row.
    """
    digests = list(map(_fold, tensors))
    if not digests:
        return []
    device = next((each.device for each in digests if not each.is_cpu), None)
    moved = digests if device is None else [each.to(device) for each in digests]
    words = torch.cat(moved).cpu().numpy()
    bounds = accumulate((each.numel() for each in digests), initial=0)
    return [zlib.crc32(words[start:stop].data) for start, stop in pairwise(bounds)]


def _fold(tensor: Tensor) -> Tensor:
    """Return at most a few hundred 32-bit words that depend on all of a tensor's bits."""
    try:
        words = tensor.flatten().view(torch.int32)
    except RuntimeError:  # its size, offset or stride is odd
        words = view_bytes(tensor)
    rows, rest = divmod(words.numel(), _LANES)
    if rows > 1:
        head, body = words.split_with_sizes((rest, rows * _LANES))
        words = torch.cat((head, body.reshape(rows, _LANES).sum(0, dtype=words.dtype)))
    return words.int()


# What an object refers to


class _Variables:
    """Some named variables, such as a closure's, with the interface of a dict."""

    def __init__(
        self,
        names: Iterable[str],
        read: Callable[[str], Any],
        write: Callable[[str, Any], None] | None = None,
    ) -> None:
        self.names = list(names)
        self._read = read
        self._write = write

    def __len__(self) -> int:
        return len(self.names)

    def __iter__(self) -> Iterator[Any]:
        return map(self._read, self.names)

    def __setitem__(self, name: str, value: Any) -> None:
        if self._write is None:
            raise TypeError(f"{name} is read-only")
        self._write(name, value)


def _constants(**values: Any) -> _Variables:
    return _Variables(values, values.get)


def _attributes(owner: Any, names: Iterable[str]) -> _Variables:
    return _Variables(names, lambda name: getattr(owner, name, None), partial(setattr, owner))


@cache
def _list_globals(code: CodeType) -> list[str]:
    names = [op.argval for op in dis.get_instructions(code) if op.opname.endswith("_GLOBAL")]
    inner = (_list_globals(each) for each in code.co_consts if isinstance(each, CodeType))
    return list(dict.fromkeys(chain(names, *inner)))


def _open_function(function: FunctionType) -> list[Any]:
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))

    def read(name: str) -> Any:
        with suppress(ValueError):  # it is not assigned yet
            return cells[name].cell_contents
        return None

    def write(name: str, value: Any) -> None:
        cells[name].cell_contents = value

    scope = function.__globals__
    named = (name for name in _list_globals(function.__code__) if name not in cells)
    defaults = _attributes(function, ("__defaults__", "__kwdefaults__", "__dict__"))
    return [
        _Variables(cells, read, write),
        _Variables(named, scope.get, scope.__setitem__),
        defaults,
    ]


@cache
def _is_scripts(module: str | None, front_end: str) -> bool:
    """Return True for the user's own code, and for the package that defines the trainer."""
    package = (module or "").partition(".")[0]
    if package == "__main__":
        return True
    if package in _LIBRARIES or package in sys.stdlib_module_names:
        return False
    file = getattr(sys.modules.get(package), "__file__", None) or ""
    return package == front_end or "-packages" not in file


def _walk_items(value: Any, depth: int) -> Iterator[Any]:
    """Yield the items of a container or a dataclass, and theirs in turn, down to a depth."""
    if isinstance(value, dict | UserDict):  # a tokenizer returns the latter
        value = list(value.values())
    elif is_dataclass(type(value)):
        value = list(getattr(value, "__dict__", {}).values())
    if depth and isinstance(value, list | tuple | deque | set):
        for item in value:
            yield item
            yield from _walk_items(item, depth - 1)


def _is_dataset(container: Collection[Any]) -> bool:
    """Return True for a container that would make too many variables, such as one per token."""
    if len(container) <= _MAX_SETTINGS:
        return False
    items = islice(_walk_items(container, _ROW_DEPTH), _MAX_ITEMS + 1)
    return len(list(items)) > _MAX_ITEMS


def _open(value: Any, is_scripts: Callable[[str | None], bool]) -> list[Any]:
    """Return the containers of what a value refers to; none if the walk ends here."""
    if isinstance(value, dict | list | tuple | deque | set):
        return [] if _is_dataset(value) else [value]
    if isinstance(value, MethodType):
        return [_constants(__func__=value.__func__, __self__=value.__self__)]
    if isinstance(value, partial):
        return [_constants(func=value.func, args=value.args, keywords=value.keywords)]
    if isinstance(value, property | staticmethod | classmethod):
        return [_attributes(value, ("fget", "__func__"))]
    if isinstance(value, FunctionType):
        if is_scripts(value.__globals__.get("__name__")):
            return _open_function(value)
        return [_attributes(value, ("__wrapped__",))] if "__wrapped__" in vars(value) else []
    if isinstance(value, type | ModuleType):
        if not is_scripts(value.__module__ if isinstance(value, type) else value.__name__):
            return []
        names = (name for name in vars(value) if name == "__call__" or not name.startswith("__"))
        members = _Variables(names, vars(value).get, partial(setattr, value))
        return [members, _attributes(value, ("__bases__",))]
    return _open_instance(value, is_scripts)


def _open_instance(value: Any, is_scripts: Callable[[str | None], bool]) -> list[Any]:
    kind = type(value)
    package = kind.__module__.partition(".")[0]
    if isinstance(value, torch.optim.Optimizer):
        return [_attributes(value, ("param_groups",))]
    if package in _OPAQUE_PACKAGES or isinstance(value, Dataset | DataLoader | Enum | Tensor):
        return []
    if kind.__name__ == "MatmulLtState":  # bitsandbytes moves the frozen weights here at first use
        return []
    state = getattr(value, "__dict__", None)
    containers: list[Any] = [state] if isinstance(state, dict) else []
    if containers and package in _LIGHTNING and not is_dataclass(kind):
        # Only the counters behind `self.global_step` and `self.current_epoch`.
        names = (name for name in vars(value) if name.endswith(("loop", "progress", "ization")))
        return [_attributes(value, names)]
    if is_scripts(kind.__module__):
        containers.append(_attributes(value, ("__class__", *getattr(kind, "__slots__", ()))))
    return containers


def _as_tensor(value: Any) -> Tensor | None:
    """Return a tensor that shares a value's memory, if the value can be mirrored as one."""
    if type(value).__name__ == "ndarray" and value.flags.writeable:
        with suppress(TypeError, ValueError):  # strings, objects or negative strides
            return torch.from_numpy(value)
    if not isinstance(value, Tensor) or nn.parameter.is_lazy(value):
        return None
    is_plain = value.layout == torch.strided and not (value.is_meta or value.is_quantized)
    return value if is_plain and value.is_leaf else None


# The graph of variables


@lru_cache(maxsize=1 << 12)
def _is_never_mirrored(key: str) -> bool:
    return _NEVER_MIRRORED.fullmatch(key) is not None


@dataclass(slots=True, eq=False)
class _Container:
    path: str
    store: Any
    items: dict[Any, Any] = field(default_factory=dict)
    """As of the last poll."""
    is_watched: bool = True

    def read(self) -> dict[Any, Any]:
        store = self.store
        if isinstance(store, _Variables):
            return dict(zip(store.names, store, strict=True))
        if not isinstance(store, dict):
            return dict(enumerate(store))
        return {key: item for key, item in list(dict.items(store)) if self._is_mirrored(key)}

    def _is_mirrored(self, key: object) -> bool:
        if not isinstance(key, str):
            return True
        # A parameter goes by its place in the model, and an optimizer's kernels by the device.
        if key in ("params", "fused", "foreach", "capturable"):
            return ".param_groups." not in self.path
        own = _NOT_MIRRORED.get(self.path)
        return not (_is_never_mirrored(key) or (own and own.fullmatch(key)))

    def locate(self, key: object) -> str:
        """Return an item's path. An object as a key has none that another process would share."""
        label = key if isinstance(key, str | int | float | tuple | Enum) else hex(id(key))
        return f"{self.path}.{label}" if self.path else str(label)

    def restore(self, items: dict[Any, Any]) -> None:
        store = self.store
        if isinstance(store, list | deque | set):
            store.clear()
            (store.update if isinstance(store, set) else store.extend)(items.values())
            return
        for key in self.items.keys() - items.keys():
            del store[key]
        for key, item in items.items():
            if self.items.get(key, _ABSENT) is not item:
                store[key] = item


class _Group:
    """Containers that are compared at once, at the speed of C: a model has tens of thousands."""

    def __init__(self, containers: Iterable[_Container]) -> None:
        self.containers = list(containers)
        stores = [container.store for container in self.containers]
        views = [dict.values(store) if isinstance(store, dict) else store for store in stores]
        self._empty = [store for store, view in zip(stores, views, strict=True) if not view]
        self._views = [view for view in views if view]
        self._items = list(chain.from_iterable(self._views))

    def has_changed(self) -> bool:
        items = list(chain.from_iterable(self._views))
        has_other_size = len(items) != len(self._items) or any(self._empty)
        return has_other_size or any(map(is_not, items, self._items))


@dataclass(slots=True)
class _Variable:
    container: _Container
    key: Any
    value: Any
    summary: Any = None
    """Equal for equal values, apart from what the value's own variables or checksum cover."""
    children: Collection[_Container] = ()


class _Graph:
    """Every reachable variable by its path. An object belongs to the first path that led to it."""

    def __init__(self, roots: dict[str, object], front_end: str) -> None:
        self.variables: dict[str, _Variable] = {}
        self.tensors: dict[str, Tensor] = {}
        self.values_by_type = defaultdict[type, dict[str, Any]](dict)
        self._is_scripts = partial(_is_scripts, front_end=front_end)
        self._owners: dict[int, str] = {}
        self._aliases = defaultdict[int, dict[str, None]](dict)
        self._groups: list[_Group] = []
        self._ungrouped = [_Container("", roots)]
        self._unvisited = deque[tuple[_Container, Any]]()
        self._before: dict[str, Any] = {}

    def summarize(self, path: str) -> Any:
        return self.variables[path].summary if path in self.variables else _ABSENT

    def poll(self, journal: dict[_Container, Any] | None = None) -> dict[str, Any]:
        """Return the earlier summary of each variable that has changed since the last poll."""
        quiet = []
        for group in self._groups:
            if group.has_changed():
                self._ungrouped += group.containers
            else:
                quiet.append(group)
        for container in self._ungrouped:
            items = container.items
            if container.is_watched and self._compare(container) and journal is not None:
                journal[container] = items
        while self._unvisited:
            self._visit(*self._unvisited.popleft())
        watched = [container for container in self._ungrouped if container.is_watched]
        starts = range(0, len(watched), _GROUP_SIZE)
        self._groups = quiet + [_Group(watched[start : start + _GROUP_SIZE]) for start in starts]
        self._ungrouped = []
        changed = {path: old for path, old in self._before.items() if old != self.summarize(path)}
        self._before = {}
        return changed

    def _compare(self, container: _Container) -> bool:
        if len(container.store) > _MAX_ITEMS:
            container.is_watched = False
            return False
        old = container.items
        new = container.read()
        container.items = new
        keys = [key for key in old | new if old.get(key, _ABSENT) is not new.get(key, _ABSENT)]
        for key in keys:
            self._forget(container.locate(key))
            self._unvisited.append((container, key))
        return bool(keys)

    def _forget(self, path: str) -> None:
        variable = self.variables.pop(path, None)
        if variable is None:
            return
        self._before.setdefault(path, variable.summary)
        self.values_by_type[type(variable.value)].pop(path, None)
        identity = id(variable.value)
        if self._owners.get(identity) != path:
            self._aliases.get(identity, {}).pop(path, None)
            return
        del self._owners[identity]
        self.tensors.pop(path, None)
        for child in variable.children:
            child.is_watched = False
            for key in child.items:
                self._forget(child.locate(key))
        for alias in self._aliases.pop(identity, ()):  # the first of them inherits the object
            self._unvisited.append((self.variables[alias].container, self.variables[alias].key))
            self._forget(alias)

    def _visit(self, container: _Container, key: Any) -> None:
        path = container.locate(key)
        if not container.is_watched or key not in container.items or path in self.variables:
            return
        value = container.items[key]
        variable = _Variable(container, key, value, summary=value)
        self.variables[path] = variable
        self.values_by_type[type(value)][path] = value
        self._before.setdefault(path, _ABSENT)
        if not (is_number(value) or isinstance(value, str)):
            variable.summary = self._enter(path, variable)

    def _enter(self, path: str, variable: _Variable) -> Any:
        """Take note of an object, queue its own variables, and return its summary."""
        value = variable.value
        if id(value) in self._owners:
            self._aliases[id(value)][path] = None
            return ["alias", self._owners[id(value)]]
        if type(value).__module__ == "numpy" and isinstance(value, numbers.Real):
            return variable.value.item()
        if (tensor := _as_tensor(value)) is not None:
            self._owners[id(value)] = path
            self.tensors[path] = tensor
            return _TENSOR
        stores = _open(value, self._is_scripts)
        if not stores:
            return ["opaque", id(value)]
        self._owners[id(value)] = path
        # `model.head.weight`, as the script writes it, and not `model._modules.head. ...`.
        is_table = isinstance(variable.key, str) and variable.key in _MODULE_TABLES
        prefix = variable.container.path if is_table else path
        variable.children = [_Container(prefix, store) for store in stores]
        for child in variable.children:
            self._ungrouped.append(child)
            if child.store:
                child.items = child.read()
                self._unvisited.extend((child, key) for key in child.items)
        return value.__code__ if isinstance(value, FunctionType) else type(value)


class Mirror:
    """The variables that can be reached from some roots, and their changes since `start`."""

    def __init__(self, roots: dict[str, object], front_end: str) -> None:
        """`front_end` is a module whose package counts as the script, even if it is installed."""
        self._graph = _Graph(roots, front_end.partition(".")[0])
        self.tensors = self._graph.tensors
        self.numbers: dict[str, Any] = {}
        """The numbers that have changed, by name. All others stay each worker's own."""
        self.unchanged: dict[str, int] = {}
        """The checksums of the tensors that have never been seen to change, by path."""
        self.by_script: set[str] = set()
        """The paths that the script's callbacks or loop have changed since the first step."""
        self._at_first_step: dict[str, Any] | None = None
        """The summaries that the changed variables had then. Workers ran the script that far."""

    def start(self) -> None:
        self._graph.poll()
        self.unchanged = self._hash(self.tensors)

    def on_first_step(self) -> None:
        self.poll()
        self._at_first_step = {}

    def poll(self, *, is_by_script: bool = False) -> Collection[str]:
        """Return the paths of the variables that were assigned since the last poll."""
        changed = self._graph.poll()
        for path, old in changed.items():
            self.unchanged.pop(path, None)
            if is_number(new := self._graph.summarize(path)):
                self.numbers[name_path(path)] = new
            elif is_number(old):
                self.numbers.pop(name_path(path), None)
            if self._at_first_step is None:
                continue
            if self._at_first_step.setdefault(path, old) == new:
                del self._at_first_step[path]
                self.by_script.discard(path)
            elif is_by_script:
                self.by_script.add(path)
        return changed

    def include(self, names: Collection[str]) -> None:
        """Also send some unchanged numbers, such as those that a worker's first callbacks set."""
        wanted = set(names) - self.numbers.keys()
        for name, path in self.list_paths().items() if wanted else ():
            if name in wanted and is_number(value := self._graph.summarize(path)):
                self.numbers[name] = value

    def find_unmirrored(self, missing: Collection[str] = ()) -> str | None:
        """Return a change by the script that cannot travel, or whose name a worker lacks.

        Other changes do not count: the libraries' own bookkeeping makes many harmless ones.
        """
        failed = (
            path
            for path in self.by_script
            if name_path(path) in missing
            or not (path in self.tensors or name_path(path) in self.numbers)
        )
        return min(failed, default=None)

    def hash_changed(self, trained: Collection[str]) -> dict[str, int]:
        """Return the checksums of the changed tensors by path, except for some names."""
        checksums = self._hash([path for path in self.tensors if name_path(path) not in trained])
        unchanged = self.unchanged.items()
        self.unchanged = {path: old for path, old in unchanged if checksums.get(path) == old}
        return {path: new for path, new in checksums.items() if path not in self.unchanged}

    def _hash(self, paths: Collection[str]) -> dict[str, int]:
        checksums = compute_checksums(self.tensors[path] for path in paths)
        return dict(zip(paths, checksums, strict=True))

    def list_values(self, kind: type) -> dict[str, Any]:
        """Return the variables that have exactly this type, by path."""
        return dict(self._graph.values_by_type[kind])

    def get_value(self, path: str) -> Any:
        variable = self._graph.variables.get(path)
        return None if variable is None else variable.value

    def list_paths(self) -> dict[str, str]:
        """Return the path of each name that a host can set."""
        return {name_path(path): path for path in self._graph.variables if self._is_settable(path)}

    def _is_settable(self, path: str) -> bool:
        return is_number(self._graph.summarize(path)) or isinstance(
            self.tensors.get(path, self.get_value(path)), Tensor
        )

    def assign(self, path: str, value: Any) -> bool:
        """Replace a number or a tensor by another, and return False if that is impossible."""
        if not self._is_settable(path):
            return False
        variable = self._graph.variables[path]
        try:
            variable.container.store[variable.key] = value
        except (AttributeError, TypeError):  # it is part of a tuple, or otherwise read-only
            return False
        return True

    @contextmanager
    def undone(self, trained: Mapping[str, Tensor]) -> Iterator[list[str]]:
        """Undo what a block writes. The yielded list then holds the paths of those variables."""
        self.poll()
        copies = {
            path: tensor.detach().to("cpu", copy=True)
            for path, tensor in self.tensors.items()
            if name_path(path) not in trained and self._may_be_written(path)
        }
        checksums = self._hash(copies)
        written: list[str] = []
        try:
            yield written
        finally:
            journal: dict[_Container, Any] = {}
            written += self._graph.poll(journal)
            for container, items in journal.items():
                container.restore(items)
            self._graph.poll()
            for path, checksum in self._hash(copies.keys() & self.tensors.keys()).items():
                if checksum != checksums[path]:
                    written.append(path)
                    self.tensors[path].detach().copy_(copies[path])

    def _may_be_written(self, path: str) -> bool:
        tensor = self.tensors[path]
        is_buffer = not isinstance(tensor, nn.Parameter) and tensor.numel() <= _MAX_UNDONE_VALUES
        return is_buffer or path not in self.unchanged
