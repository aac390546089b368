"""The shop's SQLite database, which stands in for your connection pool."""

import contextlib
import sqlite3
import threading
from collections.abc import Iterator
from typing import Any

SCHEMA = """
CREATE TABLE IF NOT EXISTS products (name TEXT PRIMARY KEY, cents INTEGER NOT NULL, stock INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS reports (created TEXT DEFAULT CURRENT_TIMESTAMP, stock INTEGER NOT NULL);
INSERT OR IGNORE INTO products VALUES ('tea', 400, 10), ('coffee', 600, 10);
"""


class Database:
    """One connection, shared by the threads of a process."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._mutex = threading.Lock()

    @contextlib.contextmanager
    def open(self) -> Iterator[None]:
        self._connection = sqlite3.connect(self.path, check_same_thread=False)
        with contextlib.closing(self._connection):
            self._connection.row_factory = sqlite3.Row
            self._connection.executescript(SCHEMA)
            yield

    def execute(self, sql: str, *parameters: object) -> list[dict[str, Any]]:
        with self._mutex, self._connection:
            return [dict(row) for row in self._connection.execute(sql, parameters)]


database = Database("shop.sqlite3")
