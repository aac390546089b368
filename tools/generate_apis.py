"""Writes the classes of ``replikv.aio`` and ``replikv.blocking`` from those of ``replikv``, which runs on trio.

Run ``python tools/generate_apis.py`` after changing a public signature or docstring. A test compares the results.

Each class stands for one of trio's. Its methods have the same names and arguments, and hand each call over. What
differs between asyncio and threads is in the base classes, which are written by hand.
"""

from __future__ import annotations

import ast
import dataclasses
import functools
import inspect
import itertools
import re
import subprocess
import sys
import textwrap
import typing
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import replikv
from replikv import etcd, recipes
from replikv.store.arguments import RAISE

LINE: Final = 120
PACKAGE: Final = Path(replikv.__file__).parent

MODULES: Final = {
    "store": ["Store", "TypedStore", "Lease", "Claim", "Contenders"],
    "cluster": ["Cluster", "Leadership"],
    "recipes": [
        *("Lock", "Semaphore", "ReadWriteLock", "Barrier", "Counter", "Election", "Elected", "Leaders"),
        *("Queue", "Delivery", "ServiceRegistry", "Registration", "EndpointWatch", "Balancer", "Schedule"),
    ],
    "etcd": ["EtcdGateway"],
}
"""Module of each face -> the classes in it."""

MODULE_OF: Final = {name: module for module, names in MODULES.items() for name in names}

PLAIN_RECIPES: Final = {"DeadItem", "Endpoint", "Leader", "NoEndpointError", "Passage", "QueueStatistics", "Run"}
"""Names of the recipes that are plain data or errors, and so the same in every face."""

DOCSTRINGS: Final = {
    "store": "The map",
    "cluster": "The cluster",
    "recipes": "The recipes",
    "etcd": "The gateway for clients of etcd",
}

HANDWRITTEN_NAMES: Final = {"Watch": "watches", "stop_on_signal": "signals"}
"""Names that are written by hand -> the module of each face that has them."""

CONSTRUCTED: Final = {
    *("Contenders", "Cluster", "Lock", "Semaphore", "ReadWriteLock", "Barrier", "Counter", "Election", "Queue"),
    *("ServiceRegistry", "Schedule", "EtcdGateway"),
}
"""Classes that applications make. Calls return objects of the others."""

BASES: Final = {
    "Cluster": "ClusterBase",
    "EtcdGateway": "GatewayBase",
    "Lease": "LeaseBase",
    "Queue": "QueueBase",
    "Schedule": "ScheduleBase",
}
"""Class -> its base class, unless that follows from its methods."""

BASE_MODULES: Final = {"ClusterBase": "lifecycle", "ScheduleBase": "scheduling"}

HELD: Final = {"Leadership", "Claim", "Elected", "Delivery", "Registration"}
"""Classes whose objects a block gives, beside Lease. For threads, they tell whether the block is lost."""

VIEWS: Final = {"keys": "Keys", "items": "Items", "values": "Values"}
"""Functions of a mapping -> the classes of what they return for threads."""

SKIPPED_MEMBERS: Final = {
    "Cluster": {"accompany", "lead", "lifespan", "lock", "run", "shutdown", "store"},
    "EtcdGateway": {"run"},
    "Lease": {"cleanup"},
    "Store": {"check_thread"},
    "TypedStore": {"check_thread"},
}
"""Class -> members that its base class has, or that are not for applications."""

DICT_METHODS: Final = {"update", "setdefault"}
"""Methods of the maps that take the arguments of a dict's for threads, too: written by hand."""

ENDING: Final = {"Elected.resign"}
"""Functions that end their block, and wait for that. For threads, they do not wait in the body."""

NO_TIMEOUT: Final = {
    *("Cluster.wait_leader", "Cluster.wait_ready", "Contenders.wait_turn", "Contenders.wait_gone"),
    *("Lock.wait_released", "Barrier.wait"),
}
"""Methods without a time limit. All others give up on a stalled peer after ``Settings.request_timeout_s``."""

IN_LOOP: Final = {
    *("Cluster.digest", "Store.subscribe", "TypedStore.subscribe"),
    *("Balancer.pick", "Balancer.report_failure", "Balancer.report_success"),
}
"""Plain functions that must run in the peers' loop. All others work in any thread."""

SPECIAL: Final = ("__getitem__", "__contains__", "__len__", "__iter__", "__reversed__")

FIELDS: Final = {
    "Registration.metadata": "dict[str, Any]",
    "Delivery.fence": "Compare",
    "Delivery.acknowledged": "bool",
}
"""Attributes whose type does not follow from their assignment."""

VARIABLES: Final = {"T": 'T = TypeVar("T")', "D": 'D = TypeVar("D")', "Ts": 'Ts = TypeVarTuple("Ts")'}


@dataclasses.dataclass(frozen=True)
class Api:
    """How one face is written."""

    name: str
    runs_on: str
    manager_type: str
    def_keyword: str
    await_prefix: str
    next_method: str

    @property
    def is_blocking(self) -> bool:
        """Whether calls block their thread, and so have a ``timeout_s``."""
        return self.name == "blocking"


APIS: Final = (
    Api("aio", "asyncio", "AbstractAsyncContextManager", "async def", "await ", "__anext__"),
    Api("blocking", "threads", "AbstractContextManager", "def", "", "__next__"),
)


def trio_class(name: str) -> type:
    """The class of trio."""
    return next(getattr(module, name) for module in (replikv, recipes, etcd) if hasattr(module, name))


def package_of(name: str) -> str:
    """Where applications import the class of trio from."""
    return next(module.__name__ for module in (replikv, recipes, etcd) if hasattr(module, name))


@functools.cache
def imports_of(module: str) -> dict[str, str]:
    """Name -> the module from which a module imports it, or which defines it; "" for a module."""
    tree = ast.parse(Path(typing.cast("str", sys.modules[module].__file__)).read_text("utf-8"))
    found = {
        node.id: module for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module:
            found |= {alias.name: node.module for alias in node.names}
        elif isinstance(node, ast.Import):
            found |= {alias.name: "" for alias in node.names}
        elif isinstance(node, ast.ClassDef):
            found[node.name] = module
    return found


def summary(thing: Any) -> str:
    """The first paragraph of a docstring."""
    return inspect.cleandoc(thing.__doc__ or "").partition("\n\n")[0].removesuffix("::").strip()


def docstring(text: str) -> str:
    """A docstring for the body of a method."""
    if len(text) <= LINE - len('        """"""'):
        return f'"""{text}"""'
    first, _, rest = textwrap.fill(text, LINE - len('        """"""')).partition("\n")
    return f'"""{first}\n{textwrap.indent(textwrap.fill(rest, LINE - 8), "    ")}\n    """'


class Writer:
    """Writes one module of a face."""

    def __init__(self, api: Api, module: str) -> None:
        self.api = api
        self.module = module
        self.imports: dict[str, set[str]] = {}
        self.variables: set[str] = set()

    def write(self) -> str:
        """The text of the module."""
        classes = "\n\n".join(self.write_class(name) for name in MODULES[self.module])
        names = {*MODULES[self.module]}
        if self.module == "recipes":
            if unknown := sorted(set(recipes.__all__) - MODULE_OF.keys() - PLAIN_RECIPES):
                raise LookupError(
                    f"tools/generate_apis.py does not know the recipes {', '.join(unknown)}: add a class that uses the"
                    " cluster to MODULES, and to CONSTRUCTED if applications make it; add plain data to PLAIN_RECIPES"
                )
            names |= {self.use("replikv.recipes", name) for name in recipes.__all__ if name not in MODULE_OF}
        if self.variables:
            self.imports.setdefault("typing", set()).update(
                "TypeVarTuple" if name == "Ts" else "TypeVar" for name in self.variables
            )
        imports = [
            f"from {module} import {', '.join(sorted(found))}" if module else f"import {', '.join(sorted(found))}"
            for module, found in sorted(self.imports.items())
        ]
        lines = [
            f'"""{DOCSTRINGS[self.module]}, for {self.api.runs_on}. Written by tools/generate_apis.py."""',
            '# mypy: disable-error-code="override"' if "(Map[" in classes else "",
            "from __future__ import annotations",
            *imports,
            "import replikv" if "replikv." in classes else "",
            "from replikv import etcd" if " etcd." in classes or "(etcd." in classes or "[etcd." in classes else "",
            "from replikv import recipes" if re.search(r"\brecipes\.", classes) else "",
            exports(names),
            *(VARIABLES[name] for name in sorted(self.variables)),
            classes,
        ]
        return "\n".join(line for line in lines if line) + "\n"

    # -- types ---------------------------------------------------------------------------------------------------------

    def use(self, module: str, name: str) -> str:
        """Import a name."""
        if module != f"replikv.{self.api.name}.{self.module}":
            self.imports.setdefault(module, set()).add(name)
        return name

    def annotation(self, text: str, function: Any) -> str:
        """Import the names of an annotation. Classes of trio become those of this face."""
        for name in set(re.findall(r"(?<![\w.\"'])[A-Za-z_]\w*", text)):
            if name in VARIABLES:
                self.variables.add(name)
            elif name in MODULE_OF:
                self.use(f"replikv.{self.api.name}.{MODULE_OF[name]}", name)
            elif name in replikv.__all__:
                self.use("replikv", name)
            elif name in recipes.__all__:
                self.use("replikv.recipes", name)
            elif name in (found := imports_of(function.__module__)):
                self.use(found[name], name)
        return text

    def trio_name(self, name: str) -> str:
        """The class of trio, as this module writes it."""
        return f"{package_of(name).removeprefix('replikv.')}.{name}"

    # -- classes -------------------------------------------------------------------------------------------------------

    def write_class(self, name: str) -> str:
        source = trio_class(name)
        generic = name == "TypedStore"
        wrapped = self.trio_name(name) + ("[T]" if generic else "")
        lines = [
            f"class {name}({self.bases(name, source, wrapped)}):",
            f'    """{summary(source)}"""',
            "    __slots__ = ()",
        ]
        if name in CONSTRUCTED:
            lines.append(self.constructor(name, source))
        lines += [self.field(name, *field) for field in fields_of(name, source)]
        for member in [*SPECIAL, *sorted_members(source)]:
            if member in SKIPPED_MEMBERS.get(name, ()) or not hasattr(source, member) or not is_defined(source, member):
                continue
            if self.api.is_blocking and self.module == "store" and member in DICT_METHODS:
                continue
            lines.append(self.member(name, member, inspect.getattr_static(source, member)))
        if hasattr(source, "__aenter__") and name not in BASES:
            value = self.value_of_block(inspect.unwrap(source.__aenter__))
            manager = "ThreadBlock" if self.api.is_blocking else self.api.manager_type
            self.use("replikv.blocking.calls" if self.api.is_blocking else "contextlib", manager)
            lines.append(
                f"def _enter(self) -> {manager}[{value}]:\n    return {self.block('lambda: self._wrapped', value)}"
            )
        if hasattr(source, "__anext__") and name not in BASES:
            returns = self.annotation(inspect.signature(source.__anext__).return_annotation, source.__anext__)
            lines.append(
                f"{self.api.def_keyword} {self.api.next_method}(self) -> {returns}:\n"
                f"    return {self.api.await_prefix}self._next(self._wrapped.__anext__)"
            )
        return "\n\n".join(_indent(line) if not line.startswith(("class ", "    ")) else line for line in lines)

    def bases(self, name: str, source: type, wrapped: str) -> str:
        base = BASES.get(name)
        package = f"replikv.{self.api.name}"
        if base is not None:
            return self.use(f"{package}.{BASE_MODULES.get(base, 'base')}", base)
        if hasattr(source, "__aenter__"):
            value = self.value_of_block(inspect.unwrap(source.__aenter__))
            return f"{self.use(f'{package}.base', 'ContextManagerRecipe')}[{wrapped}, {value}]"
        if hasattr(source, "__anext__"):
            return f"{self.use(f'{package}.base', 'IteratorWrapper')}[{wrapped}]"
        if self.api.is_blocking and name in ("Store", "TypedStore"):
            return f"{self.use(f'{package}.mapping', 'Map')}[{wrapped}, {'T' if name == 'TypedStore' else 'Any'}]"
        kind = (
            "HeldWrapper"
            if self.api.is_blocking and name in HELD
            else "RecipeWrapper"
            if self.module == "recipes"
            else "Wrapper"
        )
        base = self.use(f"{package}.base", kind)
        hints = f", {self.use('replikv.store.hints', 'Hints')}" if name in ("Store", "TypedStore") else ""
        return f"{base}[{wrapped}]{hints}" + (f", {self.use('typing', 'Generic')}[T]" if name == "TypedStore" else "")

    def value_of_block(self, function: Any) -> str:
        return self.annotation(inspect.signature(function).return_annotation, function)

    def constructor(self, name: str, source: type) -> str:
        signature = inspect.signature(source.__init__)
        first = next(iter(list(signature.parameters)[1:]))
        made = f"{self.trio_name(name)}({self.passed(signature)})"
        timeout = self.api.is_blocking and hasattr(source, "__aenter__") and name not in BASES
        if name == "Cluster":
            call = f"super().__init__({made})"
        else:
            # First, because it checks that the argument is of this face.
            call = f"made = {made}\n    super().__init__({first}._caller, made{', timeout_s' if timeout else ''})"
        return f"def __init__({self.parameters(signature, source.__init__, timeout=timeout)}) -> None:\n    {call}"

    def field(self, name: str, field: str, returns: str, doc: str, source: Any) -> str:
        returns = self.annotation(returns, source)
        value = f"self._for_read().{field}"
        if returns in MODULE_OF:
            value = f"{returns}(self._caller, {value}{', self.lost' if self.api.is_blocking and name in HELD else ''})"
        return f"@property\ndef {field}(self) -> {returns}:\n    {docstring(doc)}\n    return {value}"

    # -- members -------------------------------------------------------------------------------------------------------

    def member(self, name: str, member: str, static: Any) -> str:
        if isinstance(static, property):
            returns = inspect.signature(static.fget).return_annotation
            return self.field(name, member, returns, summary(static), inspect.unwrap(static.fget))
        if isinstance(static, staticmethod):
            return f"{member} = staticmethod({self.trio_name(name)}.{member})"
        if isinstance(static, classmethod):  # another constructor
            signature = inspect.signature(getattr(trio_class(name), member))
            return (
                f"@classmethod\ndef {member}(cls, {self.parameters(signature, static.__func__)})"
                f" -> {self.use('typing', 'Self')}:\n    {docstring(summary(static))}\n"
                f"    return cls._{member}({self.trio_name(name)}.{member}({self.passed(signature)}))"
            )
        function = inspect.unwrap(static)
        overloads = [
            f"@{self.use('typing', 'overload')}\n{self.def_line(member, each)} ..."
            for each in typing.get_overloads(static)
        ]
        doc = f"    {docstring(summary(function))}\n" if summary(function) else ""
        doc += self.fast_path(name, member)
        body = f"{self.def_line(member, function)}\n{doc}    return {self.forwarding_call(name, member, function)}"
        return "\n\n".join([*overloads, body])

    def fast_path(self, name: str, member: str) -> str:
        """The first lines of the two calls whose speed matters most."""
        if member == "__getitem__":
            return (
                f"    if {self.use('time', 'monotonic')}() < self._caller.stall_detector.due:\n"
                "        return self._wrapped[key]\n"
            )
        if (name, member) != ("Store", "put"):
            return ""
        timeout = "timeout_s, " if self.api.is_blocking else ""
        return (
            "    if lease is None and ttl_s is None:  # for bridge/puts.py\n"
            "        stall_timeout_s = self._caller.settings.request_timeout_s\n"
            f"        revision: int = {self.api.await_prefix}self._caller.call("
            f"{timeout}replikv.Store.put, (self._wrapped, key, value), stall_timeout_s=stall_timeout_s)\n"
            "        return revision\n"
        )

    def def_line(self, member: str, function: Any) -> str:
        signature = inspect.signature(function)
        is_async = self.is_async(function)
        returns = self.returned(function)
        timeout = self.api.is_blocking and (is_async or self.context_value(function) or self.returns_iterator(function))
        define = self.api.def_keyword if is_async else "def"
        return f"{define} {member}({self.parameters(signature, function, timeout=timeout)}) -> {returns}:"

    @staticmethod
    def is_async(function: Any) -> bool:
        return inspect.iscoroutinefunction(function)

    @staticmethod
    def context_value(function: Any) -> str | None:
        """What the function's block gives, if it returns a block."""
        returns = inspect.signature(function).return_annotation
        found = re.fullmatch(r"(?:AsyncGenerator|AbstractAsyncContextManager)\[(.*)\]", str(returns))
        return found[1] if found else None

    @staticmethod
    def returns_iterator(function: Any) -> bool:
        """Whether it returns an iterator that waits."""
        return inspect.signature(function).return_annotation in ("Leaders", "EndpointWatch")

    def returned(self, function: Any) -> str:
        value = self.context_value(function)
        if self.api.is_blocking and function.__name__ in VIEWS:
            element = "T" if "TypedStore" in function.__qualname__ else "Any"
            view = self.use("replikv.blocking.mapping", VIEWS[function.__name__])
            return view if view == "Keys" else f"{view}[{element}]"
        if value is None:
            return self.annotation(inspect.signature(function).return_annotation, function)
        if value.endswith("Watch") or value.startswith("TypedWatch"):
            change = self.annotation("Change" if value == "Watch" else "TypedChange[T]", function)
            return f"{self.use(f'replikv.{self.api.name}.watches', 'Watch')}[{change}]"
        return f"{self.use('contextlib', self.api.manager_type)}[{self.annotation(value, function)}]"

    def forwarding_call(self, name: str, member: str, function: Any) -> str:
        signature = inspect.signature(function)
        target = f"self._wrapped.{member}"
        passed = self.passed(signature)
        value = self.context_value(function)
        timeout = "timeout_s, " if self.api.is_blocking else ""
        if member == "transact":
            run = f"{self.use('replikv.bridge.blocks', 'in_context')}(fn)"
            partial = self.use("functools", "partial")
            return f"{self.api.await_prefix}self._call({timeout}{partial}({target}, {run}, *args))"
        if self.api.is_blocking and f"{name}.{member}" in ENDING:
            return f"self._end(timeout_s, {target})"
        if self.is_async(function):
            method = "_wait" if f"{name}.{member}" in NO_TIMEOUT else "_call"
            return f"{self.api.await_prefix}self.{method}({timeout}{target}{', ' if passed else ''}{passed})"
        if value is not None and (value == "Watch" or value.startswith("TypedWatch")):
            typed = value != "Watch"
            passed = passed.replace(", on_error=on_error", "")
            return f"Watch(self._caller, {timeout}lambda: {target}({passed}){', on_error' if typed else ''})"
        if value is not None:
            return self.block(f"lambda: {target}({passed})" if passed else target, value, timeout)
        if f"{name}.{member}" in IN_LOOP:
            for callback in ("callback", "on_error"):
                passed = re.sub(rf"(^|=){callback}\b", rf"\1self._caller.relay({callback})", passed)
            return f"self._call_sync({target}{', ' if passed else ''}{passed})"
        call = {
            "__getitem__": "self._wrapped[key]",
            "__contains__": "key in self._wrapped",
            "__len__": "len(self._wrapped)",
            "__iter__": "iter(self._wrapped)",
            "__reversed__": "reversed(self._wrapped)",
        }.get(member, f"{target}({passed})")
        call = call.replace("self._wrapped", "self._for_read()", 1)
        if self.api.is_blocking and member in VIEWS:
            return f"{self.use('replikv.blocking.mapping', VIEWS[member])}(self, lambda: {call})"
        returns = str(signature.return_annotation)
        wrapper = returns.partition("[")[0]
        if wrapper in MODULE_OF:
            timeout = ", timeout_s" if self.api.is_blocking and self.returns_iterator(function) else ""
            return f"{wrapper}(self._caller, {call}{timeout})"
        return call

    def block(self, manager: str, value: str, timeout: str = "") -> str:
        if self.api.is_blocking and not timeout:
            timeout = "self._timeout_s, "
        return f"self._block({timeout}{manager}{f', {value}' if value in MODULE_OF else ''})"

    # -- arguments -----------------------------------------------------------------------------------------------------

    def parameters(self, signature: inspect.Signature, function: Any, *, timeout: bool = False) -> str:
        """The parameters as they are written in a definition."""
        written: list[str] = []
        star = False
        for name, parameter in signature.parameters.items():
            if name == "self":
                written.append(name)
                continue
            if parameter.kind is parameter.KEYWORD_ONLY and not star:
                written.append("*")
                star = True
            text = f"{name}: {self.annotation(str(parameter.annotation), function)}"
            if parameter.kind is parameter.VAR_POSITIONAL:
                text, star = f"*{text}", True
            if parameter.default is not parameter.empty:
                text += f" = {self.default(parameter.default)}"
            written.append(text)
        if timeout:
            written += ([] if star else ["*"]) + ["timeout_s: float | None = None"]
        return ", ".join(written)

    def default(self, value: object) -> str:
        if value is RAISE:
            return self.use("replikv.store.arguments", "RAISE")
        if value is inspect.getattr_static(replikv.Contenders, "nearest") or callable(value):
            return "replikv.Contenders.nearest"
        return repr(value)

    def passed(self, signature: inspect.Signature) -> str:
        """The arguments as they are handed over."""
        written = []
        for name, parameter in signature.parameters.items():
            if name == "self":
                continue
            value = name
            if parameter.annotation in ("Claim", "Store", "Cluster"):
                unwrap = self.use(f"replikv.{self.api.name}.base", "unwrap")
                value = f"{unwrap}({name}, {self.trio_name(parameter.annotation)})"
            if parameter.kind is parameter.KEYWORD_ONLY:
                value = f"{name}={value}"
            if parameter.kind is parameter.VAR_POSITIONAL:
                value = f"*{name}"
            written.append(value)
        return ", ".join(written)


def exports(names: Iterable[str]) -> str:
    """The line of the public names, sorted as ruff does."""
    constants = sorted(name for name in names if name.isupper())
    classes = sorted(name for name in names if not name.isupper() and name[0].isupper())
    return f"__all__ = {[*constants, *classes, *sorted(name for name in names if name[0].islower())]}"


def write_package(api: Api) -> str:
    """The package itself: the same names as in ``replikv``."""
    imports: dict[str, set[str]] = {}
    for name in replikv.__all__:
        module = HANDWRITTEN_NAMES.get(name) or MODULE_OF.get(name)
        imports.setdefault(f"replikv.{api.name}.{module}" if module else "replikv", set()).add(name)
    lines = [f"from {module} import {', '.join(sorted(names))}" for module, names in sorted(imports.items())]
    start = "async with" if api.await_prefix else "with"
    return f'''"""replikv for programs on {api.runs_on}: the names, arguments and results of ``replikv``.

::

    from replikv.{api.name} import Cluster

    {start} Cluster("a") as cluster:
        {api.await_prefix}cluster.store.put("flags/dark-mode", True)

The peer runs in a thread of its own. So it works on while the application is busy. Written by tools/generate_apis.py.
"""

{chr(10).join(lines)}

{exports(replikv.__all__)}
'''


def is_defined(source: type, member: str) -> bool:
    """Whether the class has a member that is not just object's."""
    return inspect.getattr_static(source, member) is not getattr(object, member, None)


def sorted_members(source: type) -> Iterator[str]:
    """The public members that are methods and properties, in the order of their definitions, inherited ones first."""
    members = {name: value for base in reversed(source.__mro__) for name, value in vars(base).items()}
    for name, value in members.items():
        if not name.startswith("_") and (callable(value) or isinstance(value, property | staticmethod | classmethod)):
            yield name


def fields_of(name: str, source: type) -> Iterator[tuple[str, str, str, Any]]:
    """The public attributes: name, type, docstring, and the class that defines them."""
    tree = ast.parse(Path(inspect.getfile(source)).read_text("utf-8"))
    definition = next(node for node in ast.walk(tree) if isinstance(node, ast.ClassDef) and node.name == name)
    constructor = next((n for n in definition.body if isinstance(n, ast.FunctionDef) and n.name == "__init__"), None)
    parameters = (
        {a.arg: ast.unparse(a.annotation) for a in constructor.args.args if a.annotation} if constructor else {}
    )
    for node, following in itertools.pairwise([*definition.body, *(constructor.body if constructor else []), None]):
        if isinstance(node, ast.AnnAssign):
            target: ast.expr = node.target
        elif isinstance(node, ast.Assign):
            target = node.targets[0]
        else:
            continue
        if not isinstance(target, ast.Attribute) and not dataclasses.is_dataclass(source):
            continue  # a constant of the class
        field = target.attr if isinstance(target, ast.Attribute) else ast.unparse(target)
        if field.startswith("_"):
            continue
        returns = FIELDS.get(f"{name}.{field}")
        if returns is None and isinstance(node, ast.AnnAssign) and ast.unparse(node.annotation) != "Final":
            returns = ast.unparse(node.annotation)
        if returns is None:
            assert node.value is not None
            returns = parameters[ast.unparse(node.value)]
        has_docstring = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
        doc = (
            inspect.cleandoc(str(following.value.value))
            if has_docstring
            else f"As in :class:`{package_of(name)}.{name}`."
        )
        yield field, returns, doc, source


def _indent(text: str) -> str:
    return "\n".join(f"    {line}" if line else "" for line in text.split("\n"))


def modules() -> Iterator[tuple[Path, str]]:
    """Each module of the faces: where it is, and its text before it is formatted."""
    for api in APIS:
        yield PACKAGE / api.name / "__init__.py", write_package(api)
        for module in MODULES:
            yield PACKAGE / api.name / f"{module}.py", Writer(api, module).write()


def main() -> None:
    """Write the modules."""
    written = []
    for path, text in list(modules()):
        path.write_text(text, "utf-8")
        written.append(str(path))
    subprocess.run(["ruff", "check", "--quiet", "--fix", "--select", "I,F401", *written], check=False)
    subprocess.run(["ruff", "format", "--quiet", *written], check=True)


if __name__ == "__main__":
    main()
