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

HOME: Final = {name: module for module, names in MODULES.items() for name in names}

PLAIN_RECIPES: Final = {"DeadItem", "Endpoint", "Leader", "NoEndpointError", "Passage", "QueueStatistics", "Run"}
"""Names of the recipes that are plain data or errors, and so the same in every face."""

DOCSTRINGS: Final = {
    "store": "The map",
    "cluster": "The cluster",
    "recipes": "The recipes",
    "etcd": "The gateway for clients of etcd",
}

OWN_NAMES: Final = {"Watch": "watches", "stop_on_signal": "signals"}
"""Names that are written by hand -> the module of each face that has them."""

CONSTRUCTED: Final = {
    *("Contenders", "Cluster", "Lock", "Semaphore", "ReadWriteLock", "Barrier", "Counter", "Election", "Queue"),
    *("ServiceRegistry", "Schedule", "EtcdGateway"),
}
"""Classes that applications make. Calls return objects of the others."""

BASES: Final = {
    "Cluster": "Peer",
    "EtcdGateway": "Gateway",
    "Lease": "LeaseFace",
    "Queue": "Taking",
    "Schedule": "Scheduling",
}
"""Class -> its base class, unless that follows from its methods."""

BASE_MODULES: Final = {"Peer": "lifecycle", "Scheduling": "scheduling"}

HELD: Final = {"Leadership", "Claim", "Elected", "Delivery", "Registration"}
"""Classes whose objects a block gives, beside Lease. For threads, they tell whether the block is lost."""

VIEWS: Final = {"keys": "Keys", "items": "Items", "values": "Values"}
"""Functions of a mapping -> the classes of what they return for threads."""

BY_HAND: Final = {
    "Cluster": {"accompany", "lead", "lifespan", "lock", "run", "shutdown", "store"},
    "EtcdGateway": {"run"},
    "Lease": {"cleanup"},
    "Store": {"check_thread"},
    "TypedStore": {"check_thread"},
}
"""Class -> members that its base class has, or that are not for applications."""

OF_MAPPINGS: Final = {"update", "setdefault"}
"""Methods of the maps that take the arguments of a dict's for threads, too: written by hand."""

ENDING: Final = {"Elected.resign"}
"""Functions that end their block, and wait for that. For threads, they do not wait in the body."""

UNLIMITED: Final = {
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
class World:
    """How one face is written."""

    name: str
    habitat: str
    manager: str
    function: str
    waits: str
    step: str

    @property
    def blocks(self) -> bool:
        """Whether calls block their thread, and so have a ``timeout_s``."""
        return self.name == "blocking"


WORLDS: Final = (
    World("aio", "asyncio", "AbstractAsyncContextManager", "async def", "await ", "__anext__"),
    World("blocking", "threads", "AbstractContextManager", "def", "", "__next__"),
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

    def __init__(self, world: World, module: str) -> None:
        self.world = world
        self.module = module
        self.imports: dict[str, set[str]] = {}
        self.variables: set[str] = set()

    def write(self) -> str:
        """The text of the module."""
        classes = "\n\n".join(self.write_class(name) for name in MODULES[self.module])
        names = {*MODULES[self.module]}
        if self.module == "recipes":
            if unknown := sorted(set(recipes.__all__) - HOME.keys() - PLAIN_RECIPES):
                raise LookupError(
                    f"tools/generate_apis.py does not know the recipes {', '.join(unknown)}: add a class that uses the"
                    " cluster to MODULES, and to CONSTRUCTED if applications make it; add plain data to PLAIN_RECIPES"
                )
            names |= {self.use("replikv.recipes", name) for name in recipes.__all__ if name not in HOME}
        if self.variables:
            self.imports.setdefault("typing", set()).update(
                "TypeVarTuple" if name == "Ts" else "TypeVar" for name in self.variables
            )
        imports = [
            f"from {module} import {', '.join(sorted(found))}" if module else f"import {', '.join(sorted(found))}"
            for module, found in sorted(self.imports.items())
        ]
        lines = [
            f'"""{DOCSTRINGS[self.module]}, for {self.world.habitat}. Written by tools/generate_apis.py."""',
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
        if module != f"replikv.{self.world.name}.{self.module}":
            self.imports.setdefault(module, set()).add(name)
        return name

    def annotation(self, text: str, function: Any) -> str:
        """Import the names of an annotation. Classes of trio become those of this face."""
        for name in set(re.findall(r"(?<![\w.\"'])[A-Za-z_]\w*", text)):
            if name in VARIABLES:
                self.variables.add(name)
            elif name in HOME:
                self.use(f"replikv.{self.world.name}.{HOME[name]}", name)
            elif name in replikv.__all__:
                self.use("replikv", name)
            elif name in recipes.__all__:
                self.use("replikv.recipes", name)
            elif name in (found := imports_of(function.__module__)):
                self.use(found[name], name)
        return text

    def own(self, name: str) -> str:
        """The class of trio, as this module writes it."""
        return f"{package_of(name).removeprefix('replikv.')}.{name}"

    # -- classes -------------------------------------------------------------------------------------------------------

    def write_class(self, name: str) -> str:
        source = trio_class(name)
        generic = name == "TypedStore"
        own = self.own(name) + ("[T]" if generic else "")
        lines = [
            f"class {name}({self.bases(name, source, own)}):",
            f'    """{summary(source)}"""',
            "    __slots__ = ()",
        ]
        if name in CONSTRUCTED:
            lines.append(self.constructor(name, source))
        lines += [self.field(name, *field) for field in fields_of(name, source)]
        for member in [*SPECIAL, *sorted_members(source)]:
            if member in BY_HAND.get(name, ()) or not hasattr(source, member) or not is_own(source, member):
                continue
            if self.world.blocks and self.module == "store" and member in OF_MAPPINGS:
                continue
            lines.append(self.member(name, member, inspect.getattr_static(source, member)))
        if hasattr(source, "__aenter__") and name not in BASES:
            value = self.value_of_block(inspect.unwrap(source.__aenter__))
            manager = "ThreadBlock" if self.world.blocks else self.world.manager
            self.use("replikv.blocking.calls" if self.world.blocks else "contextlib", manager)
            lines.append(
                f"def _enter(self) -> {manager}[{value}]:\n    return {self.block('lambda: self._own', value)}"
            )
        if hasattr(source, "__anext__") and name not in BASES:
            returns = self.annotation(inspect.signature(source.__anext__).return_annotation, source.__anext__)
            lines.append(
                f"{self.world.function} {self.world.step}(self) -> {returns}:\n"
                f"    return {self.world.waits}self._next(self._own.__anext__)"
            )
        return "\n\n".join(_indent(line) if not line.startswith(("class ", "    ")) else line for line in lines)

    def bases(self, name: str, source: type, own: str) -> str:
        base = BASES.get(name)
        package = f"replikv.{self.world.name}"
        if base is not None:
            return self.use(f"{package}.{BASE_MODULES.get(base, 'base')}", base)
        if hasattr(source, "__aenter__"):
            value = self.value_of_block(inspect.unwrap(source.__aenter__))
            return f"{self.use(f'{package}.base', 'Entering')}[{own}, {value}]"
        if hasattr(source, "__anext__"):
            return f"{self.use(f'{package}.base', 'Stream')}[{own}]"
        if self.world.blocks and name in ("Store", "TypedStore"):
            return f"{self.use(f'{package}.mapping', 'Map')}[{own}, {'T' if name == 'TypedStore' else 'Any'}]"
        kind = "Held" if self.world.blocks and name in HELD else "Recipe" if self.module == "recipes" else "Face"
        base = self.use(f"{package}.base", kind)
        hints = f", {self.use('replikv.store.hints', 'Hints')}" if name in ("Store", "TypedStore") else ""
        return f"{base}[{own}]{hints}" + (f", {self.use('typing', 'Generic')}[T]" if name == "TypedStore" else "")

    def value_of_block(self, function: Any) -> str:
        return self.annotation(inspect.signature(function).return_annotation, function)

    def constructor(self, name: str, source: type) -> str:
        signature = inspect.signature(source.__init__)
        first = next(iter(list(signature.parameters)[1:]))
        made = f"{self.own(name)}({self.passed(signature)})"
        timeout = self.world.blocks and hasattr(source, "__aenter__") and name not in BASES
        if name == "Cluster":
            call = f"super().__init__({made})"
        else:
            # First, because it checks that the argument is of this face.
            call = f"made = {made}\n    super().__init__({first}._caller, made{', timeout_s' if timeout else ''})"
        return f"def __init__({self.parameters(signature, source.__init__, timeout=timeout)}) -> None:\n    {call}"

    def field(self, name: str, field: str, returns: str, doc: str, source: Any) -> str:
        returns = self.annotation(returns, source)
        value = f"self._fresh().{field}"
        if returns in HOME:
            value = f"{returns}(self._caller, {value}{', self.lost' if self.world.blocks and name in HELD else ''})"
        return f"@property\ndef {field}(self) -> {returns}:\n    {docstring(doc)}\n    return {value}"

    # -- members -------------------------------------------------------------------------------------------------------

    def member(self, name: str, member: str, static: Any) -> str:
        if isinstance(static, property):
            returns = inspect.signature(static.fget).return_annotation
            return self.field(name, member, returns, summary(static), inspect.unwrap(static.fget))
        if isinstance(static, staticmethod):
            return f"{member} = staticmethod({self.own(name)}.{member})"
        if isinstance(static, classmethod):  # another constructor
            signature = inspect.signature(getattr(trio_class(name), member))
            return (
                f"@classmethod\ndef {member}(cls, {self.parameters(signature, static.__func__)})"
                f" -> {self.use('typing', 'Self')}:\n    {docstring(summary(static))}\n"
                f"    return cls._{member}({self.own(name)}.{member}({self.passed(signature)}))"
            )
        function = inspect.unwrap(static)
        overloads = [
            f"@{self.use('typing', 'overload')}\n{self.head(member, each)} ..." for each in typing.get_overloads(static)
        ]
        doc = f"    {docstring(summary(function))}\n" if summary(function) else ""
        doc += self.fast_path(name, member)
        body = f"{self.head(member, function)}\n{doc}    return {self.handed_over(name, member, function)}"
        return "\n\n".join([*overloads, body])

    def fast_path(self, name: str, member: str) -> str:
        """The first lines of the two calls whose speed matters most."""
        if member == "__getitem__":
            return (
                f"    if {self.use('time', 'monotonic')}() < self._caller.stall_detector.due:\n"
                "        return self._own[key]\n"
            )
        if (name, member) != ("Store", "put"):
            return ""
        timeout = "timeout_s, " if self.world.blocks else ""
        return (
            "    if lease is None and ttl_s is None:  # for bridge/puts.py\n"
            "        patience_s = self._caller.settings.request_timeout_s\n"
            f"        revision: int = {self.world.waits}self._caller.call("
            f"{timeout}replikv.Store.put, (self._own, key, value), patience_s=patience_s)\n"
            "        return revision\n"
        )

    def head(self, member: str, function: Any) -> str:
        signature = inspect.signature(function)
        waits = self.waits(function)
        returns = self.returned(function)
        timeout = self.world.blocks and (waits or self.opens(function) or self.streams(function))
        define = self.world.function if waits else "def"
        return f"{define} {member}({self.parameters(signature, function, timeout=timeout)}) -> {returns}:"

    @staticmethod
    def waits(function: Any) -> bool:
        return inspect.iscoroutinefunction(function)

    @staticmethod
    def opens(function: Any) -> str | None:
        """What the function's block gives, if it returns a block."""
        returns = inspect.signature(function).return_annotation
        found = re.fullmatch(r"(?:AsyncGenerator|AbstractAsyncContextManager)\[(.*)\]", str(returns))
        return found[1] if found else None

    @staticmethod
    def streams(function: Any) -> bool:
        """Whether it returns an iterator that waits."""
        return inspect.signature(function).return_annotation in ("Leaders", "EndpointWatch")

    def returned(self, function: Any) -> str:
        value = self.opens(function)
        if self.world.blocks and function.__name__ in VIEWS:
            element = "T" if "TypedStore" in function.__qualname__ else "Any"
            view = self.use("replikv.blocking.mapping", VIEWS[function.__name__])
            return view if view == "Keys" else f"{view}[{element}]"
        if value is None:
            return self.annotation(inspect.signature(function).return_annotation, function)
        if value.endswith("Watch") or value.startswith("TypedWatch"):
            change = self.annotation("Change" if value == "Watch" else "TypedChange[T]", function)
            return f"{self.use(f'replikv.{self.world.name}.watches', 'Watch')}[{change}]"
        return f"{self.use('contextlib', self.world.manager)}[{self.annotation(value, function)}]"

    def handed_over(self, name: str, member: str, function: Any) -> str:
        signature = inspect.signature(function)
        target = f"self._own.{member}"
        passed = self.passed(signature)
        value = self.opens(function)
        timeout = "timeout_s, " if self.world.blocks else ""
        if member == "transact":
            run = f"{self.use('replikv.bridge.blocks', 'in_context')}(fn)"
            return f"{self.world.waits}self._call({timeout}{self.use('functools', 'partial')}({target}, {run}, *args))"
        if self.world.blocks and f"{name}.{member}" in ENDING:
            return f"self._end(timeout_s, {target})"
        if self.waits(function):
            method = "_wait" if f"{name}.{member}" in UNLIMITED else "_call"
            return f"{self.world.waits}self.{method}({timeout}{target}{', ' if passed else ''}{passed})"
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
            "__getitem__": "self._own[key]",
            "__contains__": "key in self._own",
            "__len__": "len(self._own)",
            "__iter__": "iter(self._own)",
            "__reversed__": "reversed(self._own)",
        }.get(member, f"{target}({passed})")
        call = call.replace("self._own", "self._fresh()", 1)
        if self.world.blocks and member in VIEWS:
            return f"{self.use('replikv.blocking.mapping', VIEWS[member])}(self, lambda: {call})"
        returns = str(signature.return_annotation)
        face = returns.partition("[")[0]
        if face in HOME:
            timeout = ", timeout_s" if self.world.blocks and self.streams(function) else ""
            return f"{face}(self._caller, {call}{timeout})"
        return call

    def block(self, manager: str, value: str, timeout: str = "") -> str:
        if self.world.blocks and not timeout:
            timeout = "self._timeout_s, "
        return f"self._block({timeout}{manager}{f', {value}' if value in HOME else ''})"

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
                own = self.use(f"replikv.{self.world.name}.base", "own")
                value = f"{own}({name}, {self.own(parameter.annotation)})"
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


def write_package(world: World) -> str:
    """The package itself: the same names as in ``replikv``."""
    imports: dict[str, set[str]] = {}
    for name in replikv.__all__:
        module = OWN_NAMES.get(name) or HOME.get(name)
        imports.setdefault(f"replikv.{world.name}.{module}" if module else "replikv", set()).add(name)
    lines = [f"from {module} import {', '.join(sorted(names))}" for module, names in sorted(imports.items())]
    start = "async with" if world.waits else "with"
    return f'''"""replikv for programs on {world.habitat}: the names, arguments and results of ``replikv``.

::

    from replikv.{world.name} import Cluster

    {start} Cluster("a") as cluster:
        {world.waits}cluster.store.put("flags/dark-mode", True)

The peer runs in a thread of its own. So it works on while the application is busy. Written by tools/generate_apis.py.
"""

{chr(10).join(lines)}

{exports(replikv.__all__)}
'''


def is_own(source: type, member: str) -> bool:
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
    for world in WORLDS:
        yield PACKAGE / world.name / "__init__.py", write_package(world)
        for module in MODULES:
            yield PACKAGE / world.name / f"{module}.py", Writer(world, module).write()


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
