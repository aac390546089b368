"""Reader for YAML files, using PyYAML's safe loader, which only constructs plain data."""

import re
from collections.abc import Iterator
from typing import Any, Final

from yaml import MappingNode, MappingStartEvent, MarkedYAMLError, Node, ScalarNode, SequenceNode, YAMLError, parse
from yaml.reader import Reader, ReaderError

from replikv.cli.importing.document import DEPTH_MAX, SEPARATOR, Document, DocumentEntry, StaysWhole, unparsable
from replikv.cli.importing.text import ENCODING_ADVICE, check_no_mark
from replikv.errors import EncodingError
from replikv.store.typed.schema import VERSION_ENTRY

try:
    from yaml import CSafeLoader as SafeLoader
except ImportError:  # PyYAML was built without libyaml
    from yaml import SafeLoader  # type: ignore[assignment]

__all__ = ["read_yaml"]

_INT: Final = "tag:yaml.org,2002:int"
_MAP: Final = "tag:yaml.org,2002:map"
_MERGE: Final = "tag:yaml.org,2002:merge"

_QUOTED: Final = re.compile(r"""('[^\w\s']'|'<[\w ]+>')|(?<!\w)['"].*""")
"""A quoted punctuation mark or token name (group 1), or else the rest of an error message that quotes the file.

An unquoted password that starts with ``!``, ``*`` or ``&`` is parsed as a tag, an alias or an anchor.
"""

_KEYS_MAX: Final = 10_000
"""The base limit on the number of keys. The actual limit is this number plus the file's size in bytes.

Without a limit, YAML aliases could expand a few lines into billions of keys.
"""


def read_yaml(data: bytes, *, flatten: bool, stays_whole: StaysWhole) -> Document:
    """Parse YAML. PyYAML converts values according to YAML 1.1, while keys are kept exactly as written."""
    return Document(
        _entries(SafeLoader, data, flatten, stays_whole),
        lambda line: line,
        literals=lambda: _entries(_LiteralLoader, data, flatten, stays_whole),
        has_mapping=_has_mapping(data),
    )


def _has_mapping(data: bytes) -> bool:
    try:
        return any(isinstance(event, MappingStartEvent) for event in parse(data, SafeLoader))
    except YAMLError:  # reported when the entries are read
        return False


class _LiteralLoader(SafeLoader):
    """A loader that leaves bools, numbers and dates as they are written."""


for _tag in ("bool", "int", "float", "timestamp"):
    _LiteralLoader.add_constructor(f"tag:yaml.org,2002:{_tag}", lambda _, node: node.value)


def _text(data: bytes) -> str:
    """Return the text as PyYAML decodes it."""
    try:
        text: str = Reader(data).prefix(len(data))
    except ReaderError:  # reported when the entries are read
        return ""
    return text.removeprefix("\ufeff").removesuffix("\0")


def _entries(kind: type[SafeLoader], data: bytes, flatten: bool, stays_whole: StaysWhole) -> Iterator[DocumentEntry]:
    text = _text(data)
    for number, written in enumerate(text.splitlines(), start=1):
        if written.partition("#")[0].strip("\ufeff \t"):
            check_no_mark(written, number)  # libyaml would count it as indentation
    line: int | None = None
    try:
        loader = kind(data)
        if not loader.check_node() or (root := loader.get_node()) is None:
            return
        if loader.check_node() and (second := loader.get_node()) is not None:
            raise EncodingError(
                f"line {_line(second)}: the file has several YAML documents, and the second"
                " starts here; merge them into one, or import each from a file of its own"
            )
        if not isinstance(root, MappingNode):
            raise EncodingError(f"line {_line(root)}: expected a mapping, such as 'name: value'")
        _check_names(root)
        count = 0
        # A stack that holds each mapping's path and its remaining pairs.
        pending: list[tuple[tuple[str, ...], Iterator[tuple[Node, Node]]]] = [((), _pairs(loader, root))]
        while pending:
            path, pairs = pending[-1]
            for name, value in pairs:
                line = _line(name)
                here = (*path, name.value)
                if flatten and value.tag == _MAP and value.value:
                    if len(here) > DEPTH_MAX:
                        raise EncodingError(f"line {line}: the data is nested too deeply")
                    tags = {each.value: item.tag for each, item in _pairs(loader, value)}
                    if not stays_whole(SEPARATOR.join(here), tags, tags.get(VERSION_ENTRY) == _INT):
                        pending.append((here, _pairs(loader, value)))
                        break
                if not isinstance(value, ScalarNode):
                    _check_distinct(loader, value)
                count += 1
                if count > _KEYS_MAX + len(data):
                    raise EncodingError(f"line {line}: the aliases expand to more than {count - 1} keys")
                yield DocumentEntry(SEPARATOR.join(here), loader.construct_object(value, deep=True), line)
            else:
                pending.pop()
    except MarkedYAMLError as exc:
        mark = exc.problem_mark or exc.context_mark
        reason = ", ".join(_unquoted(part) for part in (exc.context, exc.problem) if part)
        if re.search(r"\b(tag|alias|anchor)\b", reason):
            reason += "; put quotes around a value that starts with !, * or &"
        # The mark is past the last line if a truncated file does not end with a newline.
        if mark and "".join(text.split("\n")[mark.line : mark.line + 1]).startswith("\t", mark.column):
            reason = "tabs are not allowed for indentation; use spaces"
        raise unparsable("YAML", text, mark.line + 1 if mark else None, reason) from None
    except ReaderError as exc:
        line = data.count(b"\n", 0, exc.position) + 1
        advice = f"delete the character {chr(exc.character)!r}" if 0 < exc.character < 0x80 else ENCODING_ADVICE
        raise EncodingError(f"line {line}: invalid YAML: {exc.reason}; {advice}") from None
    except RecursionError as exc:
        raise EncodingError("the data is nested too deeply") from exc
    except EncodingError:
        raise
    except (ValueError, LookupError, AttributeError) as exc:  # PyYAML's constructors do not validate tagged values
        reason = _unquoted(str(exc)).rstrip(":") if isinstance(exc, ValueError) else "the value does not match its tag"
        raise unparsable("YAML", text, line, f"{reason}: put quotes around the value to store it as text") from None


def _unquoted(message: str) -> str:
    return _QUOTED.sub(r"\1", message).strip()


def _pairs(loader: Any, node: Node) -> Iterator[tuple[Node, Node]]:
    """Return a mapping's name-value pairs, including those merged in with ``<<``."""
    loader.flatten_mapping(node)
    return iter({name.value: (name, value) for name, value in node.value}.values())


def _check_names(root: Node) -> None:
    """Raise EncodingError if a mapping has a duplicate key, or a key that is itself a list or mapping.

    PyYAML would silently keep the last duplicate.
    """
    pending, seen = [root], {id(root)}
    while pending:
        node = pending.pop()
        children: list[Node] = []
        if isinstance(node, SequenceNode):
            children = node.value
        elif isinstance(node, MappingNode):
            names = set()
            for name, value in node.value:
                if not isinstance(name, ScalarNode):
                    raise EncodingError(f"line {_line(name)}: a key must be text, not a list or a mapping")
                check_no_mark(name.value, _line(name))
                if (name.tag, name.value) in names:
                    raise EncodingError(f"line {_line(name)}: the name {name.value!r:.100} occurs twice")
                if name.tag != _MERGE:
                    names.add((name.tag, name.value))
                children.append(value)
        fresh = [child for child in children if id(child) not in seen]
        seen.update(map(id, fresh))
        pending += fresh


def _check_distinct(loader: Any, root: Node) -> None:
    """Raise EncodingError if two names in a value, such as 1.1 and 1.10, would become the same dict key."""
    pending, seen = [root], {id(root)}
    while pending:
        node = pending.pop()
        children = list(node.value) if isinstance(node, SequenceNode) else []
        lines: dict[Any, int] = {}
        for name, value in _pairs(loader, node) if isinstance(node, MappingNode) else ():
            if (key := loader.construct_object(name, deep=True)) in lines:
                raise EncodingError(
                    f"line {_line(name)}: YAML reads this name like that in line {lines[key]}; put quotes around both"
                )
            lines[key] = _line(name)
            children.append(value)
        pending += [child for child in children if id(child) not in seen]
        seen.update(map(id, children))


def _line(node: Node) -> int:
    return int(node.start_mark.line) + 1
