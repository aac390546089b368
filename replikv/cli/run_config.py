"""The TOML file of ``replikv run --config``. It holds passwords, so errors name an entry but never quote its value."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from replikv.cli.arguments import split_prefixes
from replikv.cli.importing.text import decode
from replikv.cli.importing.toml_files import parse_toml
from replikv.errors import ConfigurationError, EncodingError

__all__ = ["read_config"]


class _WrongTypeError(Exception):
    """An entry has the wrong type. The message says what it must be."""


def _text(value: object) -> str:
    if not isinstance(value, str | int | float):
        raise _WrongTypeError("a single string")
    return str(value).lower() if isinstance(value, bool) else str(value)


def _boolean(value: object) -> bool:
    if not isinstance(value, bool):
        raise _WrongTypeError("true or false, without quotes")
    return value


def _seconds(value: object) -> float:
    try:
        return float(_text(value))
    except _WrongTypeError, ValueError:
        raise _WrongTypeError("a number of seconds") from None


def _texts(value: object) -> list[str]:
    try:
        return [_text(each) for each in (value if isinstance(value, list) else [value])]
    except _WrongTypeError:
        raise _WrongTypeError("a string or an array of strings") from None


def _prefixes(value: object) -> list[str]:
    """Read key prefixes. The items of an array are taken literally, so that a prefix can contain any character."""
    return _texts(value) if isinstance(value, list) else split_prefixes(_texts(value))


def _pairs(value: object) -> list[str] | dict[str, str]:
    try:
        return {name: _text(each) for name, each in value.items()} if isinstance(value, dict) else _texts(value)
    except _WrongTypeError:
        raise _WrongTypeError(
            "a table of strings or numbers; note that every line after a [header] belongs to that table"
        ) from None


OPTIONS: Final[Mapping[str, Callable[[object], Any]]] = {
    "address": _text,
    "backup": _text,
    "data_dir": _text,
    "etcd": _text,
    "etcd_cert": _text,
    "etcd_client_ca": _text,
    "etcd_hosts": _texts,
    "etcd_key": _text,
    "etcd_no_auth": _boolean,
    "etcd_token_ttl_s": _seconds,
    "join": _texts,
    "json": _prefixes,
    "listen": _text,
    "members": _pairs,
    "no_auth": _boolean,
    "no_join": _boolean,
    "node_id": _text,
    "set": _pairs,
    "users": lambda users: users,  # the gateway validates them
}
"""Maps each option to the function that reads its entry."""


def read_config(file: Path) -> dict[str, Any]:
    """Return the options in a config file. Raise ConfigurationError if the file is unreadable or invalid."""
    options = {}
    for name, value in _parse(file).items():
        option = name.replace("-", "_")
        if option not in OPTIONS:
            names = ", ".join(OPTIONS).replace("_", "-")
            raise ConfigurationError(f"{file}: unknown argument {name!r}; choose from {names}")
        try:
            options[option] = OPTIONS[option](value)
        except _WrongTypeError as exc:
            raise ConfigurationError(f"{file}: {name} must be {exc}") from None
    return options


def _parse(file: Path) -> dict[str, Any]:
    try:
        text = decode(file.read_bytes())
    except OSError as exc:
        raise ConfigurationError(f"cannot read {file}: {exc.strerror}") from exc
    except EncodingError:
        raise ConfigurationError(f"{file} is not valid UTF-8, which TOML requires; save it as UTF-8") from None
    try:
        return parse_toml(text)
    except EncodingError as exc:
        raise ConfigurationError(f"{file} is not valid TOML: {str(exc).replace('invalid TOML: ', '')}") from None
