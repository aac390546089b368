"""A map whose values are instances of one class, and a rolling upgrade to the next version of that class."""

import dataclasses
import enum
from typing import Any

import trio

from replikv import Cluster, SchemaError


class Role(enum.StrEnum):
    """A user's permissions."""

    READER = "reader"
    ADMIN = "admin"


@dataclasses.dataclass
class Account:
    """A user record, as defined by the previous release of the application."""

    name: str
    role: Role = Role.READER


@dataclasses.dataclass
class User:
    """A user record, as defined by the current release. It has first and last names and an email address."""

    first: str
    last: str
    role: Role = Role.READER
    email: str | None = None


def split_name(fields: dict[str, Any]) -> dict[str, Any]:
    """Convert a stored record's fields from version 1 to version 2."""
    first, _, last = fields.pop("name").partition(" ")
    return fields | {"first": first, "last": last}


async def main() -> None:
    async with Cluster("a") as cluster:
        accounts = cluster.store.typed("users/", Account)
        users = cluster.store.typed("users/", User, version=2, upgrade={1: split_name})

        await accounts.put("ann", Account("Ann Lee", Role.ADMIN))
        print("stored:", cluster.store["users/ann"])
        print("the new release reads", users["ann"])

        while True:  # retry if another process changed the value
            ann = users["ann"]
            if await users.compare_and_set("ann", ann, dataclasses.replace(ann, email="ann@example.org")):
                break
        print("stored:", cluster.store["users/ann"])

        try:
            accounts["ann"]
        except SchemaError as exc:
            print("the old release:", exc)

        try:
            await users.put("bob", User("Bob", "Ray", role="owner"))  # type: ignore[arg-type]  # mypy catches this too
        except SchemaError as exc:
            print("rejected:", exc)


if __name__ == "__main__":
    trio.run(main)
