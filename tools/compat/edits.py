"""Finds the released tests that have been edited or removed in the checkout.

A test is a top-level function or class. It counts as edited if its code differs, or that of anything that it names in
its own module: a constant, a function, a fixture or an import. Other modules and data files are not followed.
"""

import ast
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef

TIER_MARKERS = tuple(f"pytest.mark.{name}" for name in ("slow", "long", "portable", "fast_cases", "slow_cases"))
TIER_SHORTHANDS = ("slow", "long")
"""Moving a test to another tier is not an edit, because the test still expects the same."""

EVERY_TEST = ""
"""The name for the statements that affect a whole module."""


class _WithoutTiers(ast.NodeTransformer):
    """Removes the decorators and the ``parametrize`` shorthands that only choose a tier, and docstrings."""

    def __init__(self, module: ast.Module) -> None:
        imports = [node for node in module.body if isinstance(node, ast.ImportFrom) and node.module == "support.tiers"]
        self.shorthands = {alias.name for node in imports for alias in node.names if alias.name in TIER_SHORTHANDS}

    def visit(self, node: ast.AST) -> ast.AST:
        match node := self.generic_visit(node):
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                node.decorator_list = [
                    each for each in node.decorator_list if ast.unparse(each).partition("(")[0] not in TIER_MARKERS
                ]
                if ast.get_docstring(node) is not None:
                    del node.body[0]
            case ast.Call(ast.Name(name), values, keywords) if name in self.shorthands:
                if keywords:
                    return ast.Call(ast.parse("pytest.param", mode="eval").body, values, keywords)
                return values[0] if len(values) == 1 else ast.Tuple(values, ast.Load())
        return node


def is_test(node: ast.AST) -> bool:
    """Return whether pytest would collect this function or class."""
    return isinstance(node, Definition) and node.name.startswith(("test", "Test"))


def _bindings(statement: ast.stmt) -> Iterator[tuple[str, ast.stmt]]:
    """Yield each name that a top-level statement defines, with the code that defines it."""
    match statement:
        case ast.Import(aliases):
            for alias in aliases:
                yield alias.asname or alias.name.partition(".")[0], ast.Import([alias])
        case ast.ImportFrom(module, aliases, level):
            for alias in aliases:
                yield alias.asname or alias.name, ast.ImportFrom(module, [alias], level)
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            yield statement.name, statement
            # A decorator can put a function to use without any test naming it, as in a registry of cases.
            decorators = [ast.unparse(each) for each in statement.decorator_list]
            if not is_test(statement) and not all(map(_is_passive, decorators)):
                yield EVERY_TEST, statement
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
            yield name, statement
        case ast.Expr(ast.Constant()):  # a docstring
            pass
        case _:
            yield EVERY_TEST, statement


def _is_passive(decorator: str) -> bool:
    """Return whether something with this decorator is known to affect only the code that names it."""
    if decorator.startswith("pytest.fixture"):
        return "autouse=" not in decorator and "name=" not in decorator
    return decorator.startswith(("contextlib.", "dataclass", "functools."))


def _references(statement: ast.AST) -> Iterator[str]:
    """Yield the names that a statement may use. Fixtures are requested by arguments and by strings."""
    for node in ast.walk(statement):
        match node:
            case ast.Name(name) | ast.arg(name) | ast.Constant(str(name)):
                yield name


def _fingerprints(source: bytes) -> dict[str, dict[str, list[str]]]:
    """Return, for each test in a module, the code of every name that it depends on, including its own."""
    module = ast.parse(source)
    named = set(_references(module))
    _WithoutTiers(module).visit(module)
    code: dict[str, list[str]] = defaultdict(list)
    uses: dict[str, set[str]] = defaultdict(set)
    for statement in module.body:
        for name, definition in _bindings(statement):
            code[name].append(ast.dump(definition))
            uses[name].update(_references(definition))
    implicit = {name for name in code if name.startswith(("pytest_", "setup_", "teardown_"))}
    implicit |= {EVERY_TEST, "pytestmark", "*"}
    # An import that nothing names is there for its effect, as is that of an autouse fixture.
    imports = [each for each in module.body if isinstance(each, ast.Import | ast.ImportFrom)]
    implicit |= {name for each in imports for name, _ in _bindings(each)} - named

    def fingerprint(test: str) -> dict[str, list[str]]:
        found, pending = {}, {test, *implicit} & code.keys()
        while pending:
            name = pending.pop()
            found[name] = code[name]
            pending |= (uses[name] & code.keys()) - found.keys()
        return found

    return {name: fingerprint(name) for name in code if name.startswith(("test", "Test"))}


def edited_files(release: Path, checkout: Path) -> Iterator[str]:
    """Yield the files in the release's tests and examples that differ from the checkout's, or are missing there."""
    for path in sorted([*release.glob("tests/**/*"), *release.glob("examples/**/*")]):
        name = path.relative_to(release).as_posix()
        current = checkout / name
        if path.is_file() and not (current.is_file() and current.read_bytes() == path.read_bytes()):
            yield name


def unedited_tests(released: Path, current: Path) -> list[str]:
    """Return the tests that are the same in two versions of a module. Every other test in the module has to run."""
    try:
        after = _fingerprints(current.read_bytes())
    except FileNotFoundError, SyntaxError:
        return []
    return [name for name, code in _fingerprints(released.read_bytes()).items() if after.get(name) == code]
