"""Builds a settings class and a value from a seed. As a script, it is a peer that checks its own copy of that value."""

import dataclasses
import enum
import ipaddress
import json
import random
import sys
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import attrs
import msgspec
import pydantic

import replikv
from replikv.blocking import Cluster

Role = enum.StrEnum("Role", "USER ADMIN")
Level = enum.Enum("Level", "LOW HIGH")
url = pydantic.TypeAdapter(pydantic.HttpUrl).validate_python

CLASSES = {
    "dataclass": lambda kind: dataclasses.make_dataclass("Record", [("field", kind)]),
    "attrs": lambda kind: attrs.define(type("Record", (), {"__annotations__": {"field": kind}})),
    "msgspec": lambda kind: msgspec.defstruct("Record", [("field", kind)]),
    "pydantic": lambda kind: pydantic.create_model("Record", field=(kind, ...)),
}
TEXTS = ["", "a", "é b", "null", "1", "true", "[1]", "a/b"]
KEYS = [
    (int, lambda rng: rng.randrange(-(2**40), 2**40)),
    (str, lambda rng: rng.choice(TEXTS)),
    (UUID, lambda rng: UUID(int=rng.getrandbits(128))),
    (Role, lambda rng: rng.choice(list(Role))),
    (Level, lambda rng: rng.choice(list(Level))),
    (timedelta, lambda rng: timedelta(rng.randrange(-9999, 9999), microseconds=rng.choice([0, rng.getrandbits(36)]))),
    (time, lambda rng: time(rng.randrange(24), 5, 0, rng.choice([0, 120]))),
]
SCALARS = [
    *KEYS,
    (bool, lambda rng: rng.random() < 0.5),
    (bytes, lambda rng: rng.randbytes(3)),
    (float, lambda rng: rng.random()),
    (Decimal, lambda rng: Decimal(rng.randrange(1000)) / 100),
    (datetime, lambda rng: datetime.fromtimestamp(rng.getrandbits(31), UTC)),
    (Path, lambda rng: Path(rng.choice(TEXTS[:3] + TEXTS[4:]))),
    (ipaddress.IPv6Address, lambda rng: ipaddress.IPv6Address(rng.getrandbits(128))),
    (pydantic.HttpUrl, lambda rng: url(f"https://example.org/{rng.choice(TEXTS)}")),
    (pydantic.SecretStr, lambda rng: pydantic.SecretStr(rng.choice(TEXTS))),
    (pydantic.SecretBytes, lambda rng: pydantic.SecretBytes(rng.randbytes(3))),
]


def random_type(rng, class_with, depth):
    """Return an annotation, and a function that draws a value of it."""
    if not depth:
        return rng.choice(SCALARS)
    (item, draw), (key, draw_key) = random_type(rng, class_with, depth - 1), rng.choice(KEYS)
    nested = class_with(item)
    choices = [
        (item | None, lambda rng: rng.choice([draw(rng), None])),
        (list[item], lambda rng: [draw(rng) for _ in range(rng.randrange(3))]),
        (tuple[key, item], lambda rng: (draw_key(rng), draw(rng))),
        (frozenset[key], lambda rng: frozenset(draw_key(rng) for _ in range(rng.randrange(4)))),
        (dict[key, item], lambda rng: {draw_key(rng): draw(rng) for _ in range(rng.randrange(3))}),
        *[(nested, lambda rng: nested(field=draw(rng)))] * 2,
    ]
    return rng.choice(choices)


def bind_case(cluster, library, seed):
    """Bind an object with one field, and return it with another value for that field."""
    rng = random.Random(seed)
    kind, draw = random_type(rng, CLASSES[library], rng.randrange(4))
    return cluster.bind(f"{library}/{seed}/", CLASSES[library](kind)(field=draw(rng))), draw(rng)


def main(arguments):
    from reporting import tell  # noqa: PLC0415  # only a script can import it

    with Cluster(**arguments) as cluster:
        tell(package=replikv.__file__)
        for line in sys.stdin:
            cluster.store.barrier()
            settings, value = bind_case(cluster, **json.loads(line))
            tell(is_equal=(settings.field, type(settings.field)) == (value, type(value)))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
