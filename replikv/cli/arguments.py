"""Paths, lists and addresses in the arguments of ``replikv run`` and ``replikv import``.

They are read like the ``REPLIKV_`` environment variables, because neither a config file nor ``--option=value`` passes
through the shell's expansions. Errors never repeat a password.
"""

import contextlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from replikv.cli.escapes import echo
from replikv.errors import ConfigurationError, ReplikvError, cli_message
from replikv.masking import without_passwords
from replikv.project.directory import holds_data, parse_path

__all__ = [
    "hiding_passwords",
    "read_address",
    "read_path",
    "split_members",
    "split_pairs",
    "split_prefixes",
    "split_words",
]

_QUOTABLE_ADDRESS: Final = re.compile(r"(?:[\w.:%\[\]-]*:)?\d+")
"""Text that ends with a port, and so is safe for later errors to quote. Anything else may be a URL or a password."""


@contextlib.contextmanager
def hiding_passwords() -> Iterator[None]:
    """Mask the password of each URL in the message of a ReplikvError that the ``with`` block raises."""
    try:
        yield
    except ReplikvError as exc:
        if (masked := without_passwords(cli_message(exc))) != cli_message(exc):
            raise ReplikvError(masked) from None
        raise


def read_address(what: str, text: str) -> str:
    """Return the stripped address, or raise ConfigurationError without quoting it if it is not ``host:port``."""
    if not _QUOTABLE_ADDRESS.fullmatch(text.strip()):
        raise ConfigurationError(
            f"{what} must be host:port, such as 10.0.0.1:7001, without a scheme, a user name or a password"
        )
    return text.strip()


def read_path(option: str, text: str) -> Path:
    """Remove enclosing quotes from a path, and expand a leading ``~``. Raise ConfigurationError if that fails.

    Earlier releases took such a path literally, and may have stored data there. A literal path that holds anything
    therefore takes precedence, so that an upgrade cannot replace a cluster with an empty one.
    """
    literal = Path(text)
    if text.startswith(("~", "'", '"')) and holds_data(literal):
        echo(
            f"replikv: {option} uses {literal.absolute()}, because a path literally named {text!r} exists; write"
            f" {'./' + text!r} to keep it there, or move it",
            err=True,
        )
        return literal
    if not text:
        raise ConfigurationError(f"{option} is empty; use . for the current directory")
    path = parse_path(text)
    if text.startswith("~") and path == literal:
        raise ConfigurationError(f"{option}: cannot find the home directory for {text!r}; use an absolute path")
    return path


def split_words(args: Iterable[str]) -> list[str]:
    """Split each argument at commas and whitespace."""
    return [word for arg in args for word in arg.replace(",", " ").split()]


def split_prefixes(args: Iterable[str]) -> list[str]:
    """Split each argument at commas, and at whitespace after a slash. An empty argument is the prefix of all keys."""
    prefixes = []
    for arg in args:
        prefixes += [prefix for prefix in re.split(r"\s*,\s*|(?<=/)\s+", arg) if prefix or not arg]
    return prefixes


def split_members(text: str) -> list[str]:
    """Split a list of members at commas, and at whitespace after a port. The members are not stripped."""
    return [member for member in re.sub(r"(=\s*[^\s,]+:\d+)\s+", r"\1,", text).split(",") if member.strip()]


def split_pairs(args: Iterable[str]) -> list[tuple[str, str]]:
    """Split arguments such as ``"a=1, b=2"`` into names and values. A separator only counts if ``name=`` follows."""
    pairs = []
    for arg in args:
        for item in re.split(r"(?<![=\s,])[\s,]+(?=\w+\s*=)", arg):
            name, _, value = item.partition("=")
            pairs.append((name.strip(), value.lstrip() if name[-1:].isspace() else value))
    return pairs
