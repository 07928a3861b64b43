"""Structural rules that the linters miss.

There is no import cycle, constructors assign everything, and no decision reads an objective's name.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from psyche_p2p.config.objectives import TRAITS
from tests.support.paths import ROOT

Modules = Mapping[str, ast.Module]
_CONSTRUCTORS = ("__init__", "__post_init__")
_MODULE_IN_STRING = re.compile(r"([\w.]+):\w+")
_MAY_NAME_OBJECTIVES = ("psyche_p2p.config.", "psyche_p2p.objectives.")
_OBJECTIVE_NAME = re.compile(r"(.*\.)?objective(\.name|_name)?|.*[(\[]OBJECTIVE_KEY[)\]]")
"""The expressions that hold a name: a configuration's, an event's, a plan's or a request's."""
_OBJECTIVE_PREDICATE = re.compile(rf"_?(is|has|uses)_({'|'.join(TRAITS)})(_\w+)?")
_OBJECTIVE_CLASSES = {name.replace("_", "") for name in TRAITS}


def parse_package(folder: Path) -> dict[str, ast.Module]:
    """Parse every module; a package's own code is the module `package.__init__`."""
    paths = (path for path in folder.rglob("*.py") if "generated" not in path.parts)
    return {
        ".".join(path.relative_to(folder.parent).with_suffix("").parts): ast.parse(path.read_text())
        for path in paths
    }


@pytest.fixture(scope="module")
def modules() -> Modules:
    return parse_package(ROOT / "psyche_p2p") | parse_package(ROOT / "tools" / "lab")


def find_imports(tree: ast.Module, modules: Modules) -> Iterator[str]:
    """Yield imports at any depth, also under TYPE_CHECKING and in "module:attribute" strings."""
    for node in ast.walk(tree):
        match node:
            case ast.Import(names=aliases):
                names = [alias.name for alias in aliases]
            case ast.ImportFrom(module=source, names=aliases):
                names = [f"{source}.{alias.name}" for alias in aliases]
            case ast.Constant(value=str(text)) if found := _MODULE_IN_STRING.fullmatch(text):
                names = [found[1]]
            case _:
                continue
        for name in names:
            parent = name.rpartition(".")[0]
            candidates = (name, f"{name}.__init__", parent, f"{parent}.__init__")
            yield from [candidate for candidate in candidates if candidate in modules][:1]


def find_cycle(modules: Modules) -> list[str]:
    """Return a cycle among the modules and subpackages of any one package, or an empty list."""
    imported: dict[str, set[str]] = defaultdict(set)
    for module, tree in modules.items():
        for target in set(find_imports(tree, modules)) - {module}:
            left, right = module.split("."), target.split(".")
            depth = next(n for n in range(1, len(left) + 1) if left[:n] != right[:n])
            imported[".".join(left[:depth])].add(".".join(right[:depth]))
    try:
        TopologicalSorter(imported).prepare()
    except CycleError as error:
        return list(reversed(error.args[1]))
    return []


def find_assigned(function: ast.AST) -> set[str]:
    """Return the attributes that a method assigns on `self`."""
    names, declared = set(), set()
    for node in ast.walk(function):
        match node:
            case ast.AnnAssign(target=target, value=None):  # only a type: nothing is assigned
                declared.add(target)
            case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()) if node not in declared:
                names.add(node.attr)
    return names


def find_initialized(owner: ast.ClassDef, classes: Mapping[str, list[ast.ClassDef]]) -> set[str]:
    """Return the attributes that exist after construction, the inherited ones included."""
    is_dataclass = any("dataclass" in ast.unparse(mark) for mark in owner.decorator_list)
    names = set()
    for node in owner.body:
        match node:
            case ast.FunctionDef(name=name):
                names |= find_assigned(node) if name in _CONSTRUCTORS else {name}
            case ast.AnnAssign(target=ast.Name(id=name)) if is_dataclass or node.value:
                if node.value is None or ast.unparse(node.value) != "field(init=False)":
                    names.add(name)
            case ast.Assign(targets=[ast.Name(id=name)]):
                names.add(name)
    for base in owner.bases:
        for parent in classes.get(ast.unparse(base).partition("[")[0], []):
            names |= find_initialized(parent, classes) if parent is not owner else set()
    return names


def find_late_attributes(modules: Modules) -> Iterator[str]:
    """Yield each attribute that a method assigns although no constructor does."""
    found = [
        (module, node)
        for module, tree in modules.items()
        for node in ast.walk(tree)
        if isinstance(node, ast.ClassDef)
    ]
    classes = defaultdict(list)
    for _, owner in found:
        classes[owner.name].append(owner)
    for module, owner in found:
        late = find_assigned(owner) - find_initialized(owner, classes)
        yield from (f"{module}.{owner.name}.{name}" for name in sorted(late))


def list_tested(node: ast.AST) -> list[ast.expr]:
    """Return the expressions that a node compares, matches, or looks up in a table."""
    match node:
        case ast.Compare(ops=[ast.Is() | ast.IsNot()]):
            return []
        case ast.Compare(left=left, comparators=others):
            return [left, *others]
        case ast.Match(subject=tested) | ast.Subscript(slice=tested):
            return [tested]
        case ast.Call(func=ast.Attribute(attr="get"), args=[key, *_]):
            return [key]
        case ast.Call(func=ast.Attribute(attr="startswith" | "endswith", value=text)):
            return [text]
    return []


def tells_objectives_apart(node: ast.AST) -> bool:
    """Return whether a node spells an objective's name, or tests a value that holds one."""
    match node:
        # Any literal counts, since a constant or a tuple could carry it to a comparison elsewhere.
        case ast.Constant(value=str(text)):
            return text in TRAITS
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return bool(_OBJECTIVE_PREDICATE.fullmatch(name))
        case ast.Call(func=ast.Name(id="isinstance"), args=[_, classes]):
            return bool(_OBJECTIVE_CLASSES & set(re.findall(r"\w+", ast.unparse(classes).lower())))
    return any(_OBJECTIVE_NAME.fullmatch(ast.unparse(tested)) for tested in list_tested(node))


def find_decisions_by_objective(tree: ast.Module) -> list[str]:
    """Return the code that asks which objective a run has, and not what the objective does."""
    nodes = list(ast.walk(tree))
    # A name as a dictionary's value selects an objective, as `run create` does for a data format.
    selected = {
        value
        for node in nodes
        if isinstance(node, ast.Dict)
        for value in node.values
        if isinstance(value, ast.Constant)
    }
    return [
        ast.unparse(node) for node in nodes if node not in selected and tells_objectives_apart(node)
    ]


@pytest.mark.slow
def test_there_is_no_import_cycle(modules: Modules) -> None:
    assert find_cycle(modules) == []


@pytest.mark.slow
def test_no_attribute_is_first_set_outside_of_its_constructor(modules: Modules) -> None:
    assert list(find_late_attributes(modules)) == []


@pytest.mark.slow
def test_the_package_asks_for_an_objectives_traits_and_not_its_name(modules: Modules) -> None:
    found = [
        f"{module}: {code}"
        for module, tree in modules.items()
        if module.startswith("psyche_p2p.") and not module.startswith(_MAY_NAME_OBJECTIVES)
        for code in find_decisions_by_objective(tree)
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "name == 'grpo'",
        "PAIRED = ('dpo',)",
        "DIVISORS = {'cross_entropy': 1}",
        "match name:\n    case 'grpo': pass",
        "match config.objective.name:\n    case Names.RL: pass",
        "objective not in (None, plan.objective)",
        "run.objective == DEFAULTS[Content.PROMPT]",
        "request.choices.changes.get(OBJECTIVE_KEY) in SAMPLING",
        "DIVISORS[config.objective.name]",
        "DIVISORS.get(config.objective.name, 10)",
        "objective.name.startswith('gr')",
        "config.objective.is_grpo",
        "is_dpo(config)",
        "isinstance(state.objective, CrossEntropy | Distillation)",
    ],
)
def test_decision_by_an_objectives_name_is_found(source: str) -> None:
    assert find_decisions_by_objective(ast.parse(source))


@pytest.mark.parametrize(
    "source",
    [
        "def run():\n    from p.a.x import value",
        "if TYPE_CHECKING:\n    import p.a.x",
        "COMMAND = 'p.a.x:main'",
        "from p.a import y",  # no cycle of modules, but one of p.a and p.b
    ],
)
def test_hidden_cycle_is_found(source: str) -> None:
    sources = {"p.a.x": "from p import b", "p.a.y": "", "p.b": source}
    cycle = find_cycle({name: ast.parse(text) for name, text in sources.items()})
    assert set(cycle) == {"p.a", "p.b"}


def test_late_attribute_is_found() -> None:
    source = """
class Base:
    def __init__(self):
        self.inherited = 0
        self.declared: int

class Child(Base):
    declared: int

    async def start(self):
        self.inherited, self.declared = 1, 2
"""
    assert list(find_late_attributes({"p": ast.parse(source)})) == ["p.Child.declared"]
