"""Applies a release's patch, which adapts the imports and fixtures of its tests to changed internals.

Invariant: a patch never changes what a test expects, or how it uses the documented API. The checks here catch the
direct ways to do that. A fixture can still hide a regression indirectly, so a patch must be small enough to review.
"""

import ast
import builtins
import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from .edits import Definition, is_test

PATCHES = "tests/release_patches"

CHANGED_LINES_MAX = 60
"""The limit on added plus removed lines: about one screen."""


class PatchError(Exception):
    """A patch does not apply, or changes something that it must not."""


class Manual:
    """The names that a release documents."""

    def __init__(self, tree: Path) -> None:
        pages = [*tree.glob("README.md"), *tree.glob("docs/*.md")]
        text = "\n".join(page.read_text("utf-8") for page in pages)
        self._dotted = {"pytest", "replikv", *re.findall(r"\breplikv(?:\.\w+)+", text)}
        self._callables = set(re.findall(r"\b([A-Za-z]\w*)\(", text)) | set(re.findall(r"(?m)^### (\w+)$", text))

    def has_import(self, module: str, name: str = "") -> bool:
        return module in self._dotted or f"{module}.{name}" in self._dotted

    def has_call(self, call: ast.Call) -> bool:
        name = ast.unparse(call.func)
        return name != "pytest.fixture" and not hasattr(builtins, name) and name.rpartition(".")[2] in self._callables


class _WithoutImports(ast.NodeTransformer):
    def visit(self, node: ast.AST) -> ast.AST | None:
        return None if isinstance(node, ast.Import | ast.ImportFrom) else self.generic_visit(node)


def _protected(source: bytes, manual: Manual) -> Iterator[str]:
    """Yield a description of each part of a module that a patch must leave as it is."""
    module = ast.parse(source)
    for node in ast.walk(module):
        match node:
            case ast.Assert() | ast.Raise():
                yield f"an assertion: {ast.unparse(node)}"
            case ast.Call() if re.match(r"pytest\.(?!fixture)|(\w+\.)*assert", ast.unparse(node.func)):
                yield f"an assertion: {ast.unparse(node)}"
            case ast.Call() if manual.has_call(node):
                yield f"a documented call: {ast.unparse(node)}"
            case ast.Import(aliases):
                yield from (f"a documented import: {ast.unparse(a)}" for a in aliases if manual.has_import(a.name))
            case ast.ImportFrom(str(origin), aliases):
                names = [ast.unparse(alias) for alias in aliases if manual.has_import(origin, alias.name)]
                yield from (f"a documented import: {origin}.{name}" for name in names)
    _WithoutImports().visit(module)
    for node in module.body:
        if is_test(node):
            yield f"a test: {ast.unparse(node)}"
        elif not isinstance(node, Definition) or node.name.startswith("pytest_"):
            yield f"code that is neither an import nor a fixture: {ast.unparse(node)}"


def _definitions(module: ast.Module) -> Counter[str]:
    """Count how often each name is imported anywhere in a module, or defined as a top-level function or class."""
    aliases = [node.asname or node.name.partition(".")[0] for node in ast.walk(module) if isinstance(node, ast.alias)]
    return Counter([*aliases, *(node.name for node in module.body if isinstance(node, Definition))])


def _shadowed(released: bytes, patched: bytes) -> set[str]:
    """Return the names that the released module has or uses, and to which the patch adds another meaning."""
    before, after = ast.parse(released), ast.parse(patched)
    used = {"*", *_definitions(before), *(node.id for node in ast.walk(before) if isinstance(node, ast.Name))}
    return used & (_definitions(after) - _definitions(before)).keys()


def _git_apply(tree: Path, patch: Path, *options: str) -> list[str]:
    done = subprocess.run(["git", "apply", *options, patch], cwd=tree, capture_output=True, text=True, check=False)
    if done.returncode:
        raise PatchError(f"does not apply: {done.stderr.strip()}")
    return done.stdout.splitlines()


def apply_patch(tree: Path, patch: Path) -> None:
    """Apply the patch to a release's tree. Raises PatchError, after which the tree must be discarded."""
    if summary := _git_apply(tree, patch, "--summary"):
        raise PatchError(f"may not add, remove or rename a file: {summary[0].strip()}")
    rows = [row.split("\t") for row in _git_apply(tree, patch, "--numstat")]
    for _, _, name in rows:
        if not (name.startswith("tests/") and name.endswith(".py") and (tree / name).is_file()):
            raise PatchError(f"changes {name}, which is not a Python file in tests/")
    if (lines := sum(int(added) + int(removed) for added, removed, _ in rows)) > CHANGED_LINES_MAX:
        raise PatchError(f"changes {lines} lines, but the limit is {CHANGED_LINES_MAX}")

    manual = Manual(tree)
    sources = {name: (tree / name).read_bytes() for _, _, name in rows}
    _git_apply(tree, patch)
    for name, released in sources.items():
        patched = (tree / name).read_bytes()
        try:
            before, after = Counter(_protected(released, manual)), Counter(_protected(patched, manual))
        except SyntaxError as error:
            raise PatchError(f"leaves a syntax error in {name}: {error}") from None
        if changed := (before - after) or (after - before):
            raise PatchError(f"changes, in {name}, {next(iter(changed))}")
        if shadowed := _shadowed(released, patched):
            raise PatchError(f"redefines {min(shadowed)} in {name}")
