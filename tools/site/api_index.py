"""Regenerate the index in docs/api.md: ``python tools/site/api_index.py``.

The index is for readers of the repository. It has the same names as the site's reference, which replaces it there.
"""

import dataclasses
import functools
import inspect
import re
import typing
from annotationlib import Format, get_annotations
from collections.abc import Iterable, Iterator
from pathlib import Path

from reference import APIS, INTEGRATIONS, TESTING, distinct, exported, is_error, is_shared

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "api.md"

MARKER = "<!-- tools/site/api_index.py generates the rest of this page. -->\n"

LEGEND = """\
This index shows each class as in the asyncio API, followed by what differs in the other two. With threads, nothing is
`async`, and context managers are synchronous. `...` stands for optional parameters.
"""

PROTOCOLS = {"__aenter__": "async with", "__enter__": "with", "__anext__": "async for", "__next__": "for"}
"""The special methods that are listed, by the statement that calls them."""

WIDTH = 120


def is_ours(thing: object) -> bool:
    """Whether ``thing`` is a class or function that replikv defines."""
    return (inspect.isclass(thing) or inspect.isfunction(thing)) and thing.__module__.startswith("replikv")


def link(text: str, thing: object) -> str:
    """Return a link to the file that defines ``thing``. A line number would be outdated by almost every commit."""
    return f"[{text}](../{source_of(thing).relative_to(ROOT).as_posix()})" if is_ours(thing) else text


def source_of(thing: object) -> Path:
    """Return the file that defines a class or function."""
    return Path(inspect.getfile(inspect.unwrap(thing))).resolve()


def returned(function: object) -> str:
    """Return the type of a function's result, as its caller sees it."""
    inner = inspect.unwrap(function)
    annotation = get_annotations(inner, format=Format.STRING)["return"]
    if inner is not function and (inspect.isasyncgenfunction(inner) or inspect.isgeneratorfunction(inner)):
        annotation = re.sub(r"^(Async)?(Iterator|Generator)", r"\1ContextManager", annotation)
    return re.sub(r"(contextlib\.)?Abstract(?=\w*ContextManager)", "", annotation)


def signature(name: str, function: object) -> str:
    """Return a function's name, required parameters and return type."""
    declared = inspect.signature(function, annotation_format=Format.STRING).parameters.values()
    parameters = [each for each in declared if each.name not in {"self", "cls"}]
    prefixes = {inspect.Parameter.VAR_POSITIONAL: "*"}
    shown = [
        prefixes.get(each.kind, "") + each.name + "=" * (each.kind is each.KEYWORD_ONLY)
        for each in parameters
        if each.default is each.empty and each.kind is not each.VAR_KEYWORD
    ]
    shown += ["..."] * (len(shown) < len(parameters))
    return f"{'async ' * inspect.iscoroutinefunction(function)}{name}({', '.join(shown)}) -> {returned(function)}"


def specialized(cls: type, method: str, text: str) -> str:
    """Replace the type variables in an inherited method's description with the arguments that ``cls`` gives them."""
    owner = next(each for each in cls.__mro__ if method in vars(each))
    for base in (base for each in reversed(cls.__mro__) for base in vars(each).get("__orig_bases__", ())):
        if is_ours(origin := typing.get_origin(base)) and owner in origin.__mro__:
            for variable, argument in zip(origin.__parameters__, typing.get_args(base), strict=True):
                name = getattr(argument, "__forward_arg__", None) or argument.__name__
                text = re.sub(rf"\b{variable.__name__}\b", name.removeprefix("Abstract"), text)
    return text


def members(cls: type) -> dict[str, str]:
    """Return the descriptions of a class's public methods and properties by name, without a suite's tests."""
    found = {}
    for name in (name for name in dir(cls) if not name.startswith(("_", "test_"))):
        member = inspect.getattr_static(cls, name)
        if ":meta private:" in (member.__doc__ or ""):
            continue
        function = getattr(member, "__func__", member)
        if isinstance(member, property | functools.cached_property):
            getter = member.fget if isinstance(member, property) else member.func
            if is_ours(getter):
                found[name] = f"{name}: {returned(getter)}"
        elif inspect.isfunction(function) and is_ours(function):
            found[name] = specialized(cls, name, signature(name, function))
    return found


def statements(cls: type) -> list[str]:
    """Return the statements that instances support, with the type that each binds."""
    types = {name: returned(method) for name in PROTOCOLS if is_ours(method := getattr(cls, name, None))}
    return [f"{PROTOCOLS[name]} -> {specialized(cls, name, text)}" for name, text in types.items() if text != "Never"]


def fields(cls: type) -> list[str]:
    """Return the public fields of a dataclass or named tuple."""
    names = [each.name for each in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []
    return [name for name in getattr(cls, "_fields", names) if not name.startswith("_")]


def has_attribute(cls: type, name: str) -> bool:
    """Whether instances have this attribute, which may be a field or be set by the constructor."""
    return hasattr(cls, name) or bool(re.search(rf"(?m)^( {{4}}| +self\.){name}(:| =)", inspect.getsource(cls)))


def paragraph(start: str, items: Iterable[str]) -> str:
    """Return ``start`` and a comma-separated list, with line breaks only between the items."""
    lines = [start]
    for item in items:
        if len(lines[-1]) + len(item) + 2 > WIDTH:
            lines.append(" " if start.startswith("- ") else "")
        lines[-1] += f" {item}," if lines[-1] else f"{item},"
    return "\n".join(lines).rstrip(",:") + "\n"


def code(texts: Iterable[str]) -> list[str]:
    """Return each text as a code span."""
    return [f"`{text}`" for text in texts]


def entry(name: str, thing: object) -> str:
    """Return the list item for a function, a constant, or a class with the members that its public base lacks."""
    if inspect.isfunction(thing):
        return f"- {link(f'`{signature(name, thing)}`', thing)}\n"
    title = f"- {link(f'`{name}`', thing)}"
    if not is_ours(thing):
        return title + "\n"
    own = members(thing)
    for base in thing.__mro__[1:]:
        if exported("replikv").get(base.__name__) is base:
            title += f" (`{base.__name__}`)"
            own = {member: text for member, text in own.items() if not hasattr(base, member)}
            break
    return paragraph(title + ":", code([*fields(thing), *statements(thing), *own.values()]))


def differences(api: str, cls: type, asyncio_class: type) -> Iterator[str]:
    """Yield paragraphs on how another API's class differs from that of asyncio."""
    expected = members(asyncio_class)
    if api == "threads":
        expected = {name: re.sub("async |Async", "", text) for name, text in expected.items()}
    required = functools.partial(re.sub, r"(, )?\.\.\.\)", ")")
    if changed := [text for name, text in members(cls).items() if required(text) != required(expected.get(name, ""))]:
        yield paragraph(f"With {api}:", code(changed))
    if missing := [name for name in expected if not has_attribute(cls, name)]:
        yield paragraph(f"Not with {api}:", code(missing))


def variants(module: str, name: str) -> Iterator[str]:
    """Yield the section for a name that each API defines separately."""
    things = {api: exported(package + module)[name] for api, package in APIS.items()}
    yield f"### {name}\n"
    yield paragraph("Source:", (link(api, thing) for api, thing in things.items()))
    first = things.pop("asyncio")
    if inspect.isfunction(first):
        yield f"- `{signature(name, first)}`\n"
        expected = signature(name, first)
        yield from (f"With {api}: `{own}`\n" for api, f in things.items() if (own := signature(name, f)) != expected)
        return
    yield "".join(f"- {text}\n" for text in code([*statements(first), *members(first).values()]))
    for api, cls in things.items():
        yield from differences(api, cls, first)


def blocks() -> Iterator[str]:
    """Yield the headings, paragraphs and lists of the index."""
    yield LEGEND
    shared = {}
    for title, module in (("Cluster and map", ""), ("Recipes", ".recipes"), ("etcd gateway", ".etcd")):
        yield f"## {title}\n"
        for name, thing in exported("replikv" + module).items():
            if is_shared(module, name):
                shared[name] = thing
            else:
                yield from variants(module, name)
    yield "## Shared types\n"
    yield "".join(entry(name, thing) for name, thing in sorted(shared.items()) if not is_error(thing))
    yield "## Exceptions\n"
    yield paragraph("", (link(f"`{name}`", thing) for name, thing in sorted(shared.items()) if is_error(thing)))
    for title, modules in (("Integrations", INTEGRATIONS), ("Test tools", TESTING)):
        yield f"## {title}\n"
        for module, names in distinct(modules):
            yield f"### {module}\n"
            yield "".join(entry(name, exported(module)[name]) for name in names)


def introduction(page: str) -> str:
    """Return the hand-written start of the page."""
    return page.partition(MARKER)[0]


def rendered() -> str:
    """Return the page with an up-to-date index."""
    return introduction(PAGE.read_text("utf-8")) + "\n".join([MARKER, *filter(None, blocks())])


if __name__ == "__main__":
    PAGE.write_text(rendered(), "utf-8", newline="\n")
