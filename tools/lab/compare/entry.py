"""A row of the comparison, as the command line names it: FILE[+FILE...][:NAME=VALUE,...]."""

import ast
import inspect
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from lab.compare.rule import HOOKS, Rule, Shipped, replaces
from psyche_p2p.common.errors import ConfigError, PsycheError

SHIPPED = "shipped"
SINGLE = "single"
_MODULE = "rule_file"
_NUMBERS = ("attackers", "early_steps")
_MEMBERS = (*HOOKS, *_NUMBERS, "settings")


class Entry:
    """Some files' rules combined into one, with changes. Raises ConfigError for a mistake."""

    def __init__(self, text: str) -> None:
        names, colon, pairs = text.partition(":")
        self.is_single = names == SINGLE
        self.name = "+".join(Path(name).stem for name in names.split("+")) + colon + pairs
        self._paths = [] if names in (SHIPPED, SINGLE) else names.split("+")
        self._changes = dict(map(_parse_change, pairs.split(","))) if pairs else {}
        with self.showing_own_lines():
            self._codes = self._compile()
            self.rule = self._combine(self._run_files())
            """The class, for what it declares. `make` builds the instances."""
        self._validate()

    def make(self, shipped: Shipped, shapes: Mapping[str, tuple[int, ...]]) -> Rule:
        """Run the files again for a new instance, which thus shares no globals with the others."""
        classes = self._run_files()
        rule = object.__new__(self._combine(classes))
        rule.shapes = shapes
        rule._shipped = shipped
        for each in classes:
            each.__init__(rule)
        return rule

    @property
    def attackers(self) -> int:
        if self.rule.attackers is not None:
            return self.rule.attackers
        return 1 if replaces(self.rule, "attack") else 0

    def locate(self, hook: str) -> str:
        """Name a hook and the line that defines it, for an error message."""
        code = inspect.unwrap(getattr(self.rule, hook)).__code__
        return f"{code.co_filename}, line {code.co_firstlineno}: {hook}"

    @contextmanager
    def showing_own_lines(self) -> Iterator[None]:
        """Turn an exception in the files into an error that quotes their lines, and no others."""
        try:
            yield
        except Exception as error:  # a researcher's code may raise anything
            frames = traceback.extract_tb(error.__traceback__)
            own = [frame for frame in frames if frame.filename in self._paths]
            if isinstance(error, PsycheError) or not (own or isinstance(error, SyntaxError)):
                raise
            lines = traceback.format_list(own) + traceback.format_exception_only(error)
            raise ConfigError(f"{self.name} failed:\n{''.join(lines).rstrip()}") from error

    def _compile(self) -> list[CodeType]:
        """Change constants in the source, so that the values derived from them change too."""
        known = list(_NUMBERS)
        codes = []
        for path in self._paths:
            try:
                tree = ast.parse(Path(path).read_bytes(), path)
            except OSError as error:
                raise ConfigError(f"{path}: {error.strerror}", "check the path") from error
            for node in tree.body:
                match node:
                    case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                        known.append(name)
                        if name in self._changes:
                            node.value = ast.copy_location(ast.Constant(self._changes[name]), node)
            codes.append(compile(tree, path, "exec", dont_inherit=True))
        for name in self._changes:
            if "." not in name and name not in known:
                remedy = f"change {', '.join(known)} or a SECTION.KEY of the run"
                raise ConfigError(f"{self.name}: there is no constant {name}", remedy)
        return codes

    def _run_files(self) -> list[type[Rule]]:
        return [_run_file(code) for code in self._codes] or [Rule]

    def _combine(self, classes: list[type[Rule]]) -> type[Rule]:
        """Inherit from all classes. Where two of them define a hook or a key, the first wins."""
        settings: dict[str, Any] = {}
        for each in reversed(classes):
            settings |= each.settings
        settings |= {key: value for key, value in self._changes.items() if "." in key}
        numbers = {key: value for key, value in self._changes.items() if key in _NUMBERS}
        return type("Combined", tuple(classes), {"settings": settings, **numbers})

    def _validate(self) -> None:
        for name in _NUMBERS:
            value = getattr(self.rule, name)
            if value is not None and (not isinstance(value, int) or value < 0):
                raise ConfigError(f"{self.name}: {name} is {value!r}", "give a whole number")
        if self.rule.attackers is not None and not replaces(self.rule, "attack"):
            remedy = "define it, or add a file such as +examples/rules/sign_flip.py"
            raise ConfigError(f"{self.name} has attackers, but no hook attack", remedy)
        # A call with the wrong arguments would fail in our line, and not in the researcher's.
        for hook in HOOKS:
            wanted = inspect.signature(getattr(Rule, hook)).parameters
            try:
                inspect.signature(getattr(self.rule, hook)).bind(*wanted)
            except TypeError as error:
                cause = f"{self.locate(hook)} must take the arguments ({', '.join(wanted)})"
                raise ConfigError(cause) from error


def _parse_change(text: str) -> tuple[str, Any]:
    name, separator, value = text.partition("=")
    if not separator:
        raise ConfigError(f"{text!r} is not NAME=VALUE", "write a rule like demo.py:TOP_K=8")
    with suppress(ValueError, SyntaxError):  # both TOML's and Python's spelling of booleans
        return name, ast.literal_eval(value.title() if value in ("true", "false") else value)
    return name, value


def _run_file(code: CodeType) -> type[Rule]:
    """Run a file, and return its one subclass of `Rule`."""
    module = ModuleType(_MODULE)
    sys.modules[_MODULE] = module  # dataclasses look their module up
    exec(code, vars(module))
    classes = [each for each in vars(module).values() if isinstance(each, type)]
    rules = [each for each in classes if issubclass(each, Rule) and each.__module__ == _MODULE]
    path = code.co_filename
    if len(rules) != 1:
        raise ConfigError(f"{path} has {len(rules)} subclasses of lab.compare.Rule", "define one")
    # A misspelled hook would silently train the shipped rule.
    for name in vars(rules[0]):
        if not name.startswith("_") and name not in _MEMBERS:
            remedy = f"use one of {', '.join(_MEMBERS)}, or begin your own name with an underscore"
            raise ConfigError(f"{path}: there is no hook {name}", remedy)
    return rules[0]
