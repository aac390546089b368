"""Finds the events that replikv logs, in its code."""

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

import replikv

PACKAGE = Path(replikv.__file__).parent
LEVELS = {"debug": "debug", "info": "info", "warning": "warning", "error": "error", "exception": "error"}
LOGGER = re.compile(r"\b(_?log|get_logger)\b")
METHOD = re.compile(rf"\.({'|'.join(LEVELS)})\b")


def _values(expression: ast.expr, function: ast.AST) -> list[ast.expr]:
    """What an expression may be: each branch of a condition, and what a local name was set to."""
    if isinstance(expression, ast.IfExp):
        return [*_values(expression.body, function), *_values(expression.orelse, function)]
    if isinstance(expression, ast.Name):
        return [
            value
            for node in ast.walk(function)
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == expression.id
            for value in _values(node.value, function)
        ]
    return [expression]


def _events_of(function: ast.AST) -> Iterator[tuple[str, str]]:
    for call in ast.walk(function):
        if isinstance(call, ast.Call) and call.args:
            for method in _values(call.func, function):
                if isinstance(method, ast.Attribute) and method.attr in LEVELS and LOGGER.search(ast.unparse(method)):
                    for event in _values(call.args[0], function):
                        assert isinstance(event, ast.Constant), f"an event is a text of its own: {ast.unparse(call)}"
                        chosen = [each.value.value for each in call.keywords if each.arg == "level"]
                        yield event.value, chosen[0] if method.attr == "exception" and chosen else LEVELS[method.attr]


@functools.cache
def logged_events() -> dict[str, set[str]]:
    """Event -> its levels."""
    found: dict[str, set[str]] = {}
    texts = [path.read_text("utf-8") for path in PACKAGE.rglob("*.py")]
    for text in texts:
        for node in ast.walk(ast.parse(text)) if LOGGER.search(text) and METHOD.search(text) else ():
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                for event, level in _events_of(node):
                    found.setdefault(event, set()).add(level)
    return found
