"""tools/test --changed: the files that differ from a commit, and the test files nearest to them.

Imports are followed through the tests' helpers. In the package nearly everything reaches
everything, so they are followed there only from modules that are tested through others. This is a
quick check of a change, and CI remains the gate.
"""

import ast
import re
import subprocess
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

_SCENARIO_SUBJECTS = (
    "proto/",
    "psyche_p2p/consensus/",
    "psyche_p2p/coordinator/",
    "psyche_p2p/member/",
    "psyche_p2p/net/",
    "psyche_p2p/node/",
    "psyche_p2p/wire/",
    "tools/lab/virtual/",
)
"""The scenarios run this code through `lab.virtual`, mostly without importing it."""
_CODE_DIRECTORIES = ("psyche_p2p", "tests", "tools")
_DOCUMENT_TESTS = "tests/unit/test_documents.py"
_MODULE_IN_STRING = re.compile(r"((?:psyche_p2p|lab|tests)(?:\.\w+)+)(?::\w+)?")
_NIGHTLY_MARKER = re.compile(r"mark\.(nightly|ci_cases)\b")


class GitError(Exception):
    """Why the changed files cannot be listed, with a remedy."""


@dataclass(frozen=True)
class Selection:
    """The test files for a change. All paths are sorted, and relative to the checkout."""

    tests: list[str]
    """The files to run."""
    nightly: list[str]
    """The files that have nightly tests. Those with other tests too are also in `tests`."""
    untested: list[str]
    """The changed files for which no test was found."""


def list_changed_files(root: Path, base: str) -> list[str]:
    """List the files that were added, edited or deleted since HEAD branched off from `base`.

    Uncommitted and untracked files count. A renamed file is listed under both names.
    """
    if not (root / ".git").exists():
        raise GitError(f"{root} is not a git checkout; run tools/test without --changed")
    try:
        fork = _run_git(root, "merge-base", "--", base, "HEAD").strip()
    except GitError as error:
        raise GitError(
            f"cannot compare with {base} ({error}); "
            "name a branch or a commit, as in: tools/test --changed HEAD"
        ) from error
    tracked = _run_git(root, "diff", "-z", "--name-only", "--no-renames", fork, "--")
    untracked = _run_git(root, "ls-files", "-z", "--others", "--exclude-standard")
    return sorted(set(filter(None, (tracked + untracked).split("\0"))))


def _run_git(root: Path, *words: str) -> str:
    try:
        result = subprocess.run(
            ["git", *words], cwd=root, text=True, capture_output=True, check=False
        )
    except FileNotFoundError as error:
        raise GitError("git is not installed") from error
    if result.returncode != 0:
        raise GitError(result.stderr.strip() or f"git {words[0]} found nothing")
    return result.stdout


class Selector:
    """Finds tests by what they use, directly or through helpers and conftest.py files."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._exports: dict[str, dict[str, str]] = {}
        self._sources: dict[str, _Source] = {}
        for path in (root / "tests").rglob("*.py"):
            name = path.relative_to(root).as_posix()
            self._sources[_name_module(name)] = self._read_source(name)
        modules = (path.relative_to(root).as_posix() for path in root.glob("psyche_p2p/**/*.py"))
        self._package = [self._read_source(path) for path in modules]
        self._tests = {
            source.path: self._add_helpers(source)
            for source in self._sources.values()
            if PurePosixPath(source.path).name.startswith("test_")
        }

    def select(self, changed: Collection[str]) -> Selection:
        """Select the tests for some changed files, which may have been deleted."""
        chosen: set[str] = set()
        untested = []
        for path in changed:
            found = self._find_tests(path)
            chosen |= found
            if not found:
                untested.append(path)
        only_nightly = {test for test in chosen if test.startswith("tests/nightly/")}
        marked = {test for test in chosen if self._tests[test].has_nightly_marker}
        return Selection(
            tests=sorted(chosen - only_nightly),
            nightly=sorted(only_nightly | marked),
            untested=sorted(untested),
        )

    def _find_tests(self, path: str) -> set[str]:
        found = self._list_users(path)
        top = PurePosixPath(path).parts[0]
        if top not in _CODE_DIRECTORIES:
            # A test that reads all of docs/ or configs/ names no file. Helpers do not count here,
            # since they name these directories to read single files.
            found |= {
                test for test in self._tests if top in self._sources[_name_module(test)].strings
            }
        if area := _find_area(path):
            unit_tests = self._list_below(f"tests/unit/{area}/")
            stem = PurePosixPath(path).stem
            found |= {test for test in unit_tests if stem in PurePosixPath(test).stem}
            # Such as a data file, or a module that tests reach only through other modules.
            if not any(test.startswith(("tests/unit/", "tests/integration/")) for test in found):
                found |= unit_tests
        if top == "psyche_p2p":
            found |= self._list_indirect_users(path)
        if path.endswith(".md"):
            found.add(_DOCUMENT_TESTS)
        if path.startswith(_SCENARIO_SUBJECTS):
            found |= self._list_below("tests/scenarios/")
        return found

    def _list_users(self, path: str) -> set[str]:
        return {test for test, source in self._tests.items() if source.uses(path)}

    def _list_indirect_users(self, path: str) -> set[str]:
        """Return the tests of a module's importers in its own directory, and so on.

        A test may import a module for one detail, while the rest shows only in its importers. If no
        test imports it, the importers in other directories count too.
        """
        found: set[str] = set()
        reached = {path}
        pending = [path]
        while pending:
            module = pending.pop()
            users = self._list_users(module)
            found |= users
            importers = {source.path for source in self._package if source.uses(module)}
            if users:
                directory = PurePosixPath(module).parent
                importers = {each for each in importers if PurePosixPath(each).parent == directory}
            pending += importers - reached
            reached |= importers
        return found

    def _list_below(self, directory: str) -> set[str]:
        return {test for test in self._tests if test.startswith(directory)}

    def _add_helpers(self, test: _Source) -> _Source:
        """Return a test file with the imports and strings of all the helpers that it reaches."""
        conftests = (directory / "conftest.py" for directory in PurePosixPath(test.path).parents)
        pending = [_name_module(str(path)) for path in (test.path, *conftests)]
        modules: set[str] = set()
        strings: set[str] = set()
        while pending:
            module = pending.pop()
            if module not in modules and module in self._sources:
                pending += self._sources[module].modules
                strings |= self._sources[module].strings
            modules.add(module)
        return _Source(test.path, modules, strings, test.has_nightly_marker)

    def _read_source(self, path: str) -> _Source:
        text = (self._root / path).read_text()
        names = []
        strings = set()
        for node in ast.walk(ast.parse(text, path)):
            match node:
                case ast.Import(names=aliases):
                    names += [alias.name for alias in aliases]
                case ast.ImportFrom(module=module, names=aliases):
                    names += [f"{module}.{alias.name}" for alias in aliases]
                case ast.Constant(value=str(string)):
                    strings.add(string.rpartition("/")[2])
                    # as for `python -m`, or as the target of a patch
                    if named := _MODULE_IN_STRING.fullmatch(string):
                        names.append(named[1])
        modules = {module for name in names for module in self._resolve(name)}
        return _Source(path, modules, strings, bool(_NIGHTLY_MARKER.search(text)))

    def _resolve(self, name: str) -> Iterator[str]:
        """Yield the modules that importing a dotted name may mean, also through re-exports.

        They need not exist, so that a deleted module is still found.
        """
        parent, _, attribute = name.rpartition(".")
        yield name
        yield parent
        if origin := self._read_exports(parent).get(attribute):
            yield origin
        yield from self._read_exports(name).values()  # a whole package offers them all

    def _read_exports(self, package: str) -> dict[str, str]:
        """Return the module of each name that a package's __init__ imports; none for a module."""
        if package not in self._exports:
            exports: dict[str, str] = {}
            for top in (self._root, self._root / "tools"):
                # The stub names what the package imports lazily.
                for name in ("__init__.py", "__init__.pyi"):
                    path = top.joinpath(*package.split("."), name)
                    if path.is_file():
                        exports.update(_list_imported_names(path))
            self._exports[package] = exports
        return self._exports[package]


@dataclass(frozen=True)
class _Source:
    """A Python file of the tests or the package."""

    path: str
    modules: set[str]
    """The dotted names that it imports."""
    strings: set[str]
    """Its string literals, each from its last slash on, which may name files and directories."""
    has_nightly_marker: bool

    def uses(self, path: str) -> bool:
        """Return True if this imports the file, or names it in a string."""
        if path.endswith(".py") and _name_module(path) in self.modules:
            return True
        # A module, or a launcher such as tools/test, shares its name with too many strings.
        file = PurePosixPath(path)
        is_code = file.parts[0] in _CODE_DIRECTORIES and file.suffix in (".py", "")
        return not is_code and file.name in self.strings


def _list_imported_names(path: Path) -> Iterator[tuple[str, str]]:
    """Yield each name that a file imports at its top level, with the module that it comes from."""
    for node in ast.parse(path.read_text(), path).body:
        if isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                yield alias.asname or alias.name, node.module


def _name_module(path: str) -> str:
    """Return the dotted name by which the tests import a Python file."""
    name = path.removeprefix("tools/").removesuffix(".py").removesuffix("/__init__")
    return name.replace("/", ".")


def _find_area(path: str) -> str | None:
    """Return the directory below tests/unit that tests a file's package."""
    match PurePosixPath(path).parts:
        case ("proto", *_):
            return "wire"
        case ("psyche_p2p", area, _, *_) | ("tests", "support", area, _, *_):
            return area
        case ("tools", "lab", *_):
            return "lab"
        case ("tools", *_):
            return "tools"
    return None
