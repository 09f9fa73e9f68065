"""`MemoryStore.connection`: the methods of `sqlite3` that tests of earlier releases use."""

import contextlib
import functools
import itertools
import re
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from . import StoreError

_TOKEN = re.compile(r"""--[^\n]*|/\*.*?(?:\*/|\Z)|('[^']*'|"[^"]*"|`[^`]*`|\[[^\]]*\]|[:@]?[\w$]+|[^\s;])""", re.DOTALL)
_ERRORS = {"constraint": sqlite3.IntegrityError, "too-large": sqlite3.DataError}

_Params = Sequence[Any] | Mapping[str, Any]
_RowFactory = Callable[[Any, tuple[Any, ...]], Any]


class _Store(Protocol):
    """What a connection needs of `MemoryStore`."""

    def execute(self, sql: str, *params: object) -> int: ...

    def rows(self, sql: str, *params: object) -> tuple[list[str], list[tuple[Any, ...]]]: ...

    def last_rowid(self) -> int: ...


class ConnectionSettings:
    """What a test has set on a store's connection. The store keeps these, because keeping the connection would make a cycle, and
    its database would outlast it."""

    def __init__(self) -> None:
        self.row_factory: _RowFactory | None = None


class Cursor:
    """Runs a statement to its end, and keeps its rows."""

    def __init__(self, store: _Store, row_factory: _RowFactory | None) -> None:
        self._store = store
        self.row_factory = row_factory
        self.lastrowid: int | None = None
        self._rows: Iterator[Any] = iter(())
        self.description: tuple[tuple[Any, ...], ...] | None = None
        self.rowcount = -1

    def __iter__(self) -> "Cursor":
        return self

    def __next__(self) -> Any:
        row = next(self._rows)
        if self.row_factory is None:
            return row
        needs_real_cursor = isinstance(self.row_factory, type) and issubclass(self.row_factory, sqlite3.Row)
        columns = tuple(column[0] for column in self.description or ())
        return self.row_factory(_cursor_with(columns) if needs_real_cursor else self, row)

    def execute(self, sql: str, params: _Params = ()) -> "Cursor":
        tokens = [token for token in _TOKEN.findall(sql) if token]
        if isinstance(params, Mapping):
            params = [params[token[1:]] for token in dict.fromkeys(tokens) if token[0] in ":@$"]
        words = [token.lower() for token in tokens]
        self._rows, self.description, self.rowcount = iter(()), None, -1
        if words and words[0] in ("insert", "replace", "update", "delete") and "returning" not in words:
            self.rowcount = _run(self._store.execute, sql, params)
        elif words:
            columns, rows = _run(self._store.rows, sql, params)
            self._rows, self.description = iter(rows), tuple((name, *[None] * 6) for name in columns) or None
        if words and words[0] in ("insert", "replace"):
            self.lastrowid = self._store.last_rowid()
        return self

    def executemany(self, sql: str, rows: Iterable[_Params]) -> "Cursor":
        self.rowcount = sum(self.execute(sql, params).rowcount for params in rows)
        return self

    def executescript(self, script: str) -> "Cursor":
        start = 0
        for semicolon in re.finditer(";", script):
            if sqlite3.complete_statement(statement := script[start : semicolon.end()]):
                self.execute(statement)
                start = semicolon.end()
        return self.execute(script[start:])

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchmany(self, size: int = 1) -> list[Any]:
        return list(itertools.islice(self, size))

    def fetchall(self) -> list[Any]:
        return list(self)

    def close(self) -> None:
        """There is nothing to release."""


class Connection:
    """Each statement is a transaction, unless the test runs BEGIN."""

    # To set `text_factory`, for example, is an error instead of having no effect.
    __slots__ = ("_settings", "_store")

    def __init__(self, store: _Store, settings: ConnectionSettings) -> None:
        self._store = store
        self._settings = settings

    @property
    def row_factory(self) -> _RowFactory | None:
        return self._settings.row_factory

    @row_factory.setter
    def row_factory(self, factory: _RowFactory | None) -> None:
        self._settings.row_factory = factory

    def __enter__(self) -> "Connection":  # noqa: PYI034 (Python 3.10 has no Self)
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._end("ROLLBACK" if kind else "COMMIT")

    def cursor(self) -> Cursor:
        return Cursor(self._store, self.row_factory)

    def execute(self, sql: str, params: _Params = ()) -> Cursor:
        return self.cursor().execute(sql, params)

    def executemany(self, sql: str, rows: Iterable[_Params]) -> Cursor:
        return self.cursor().executemany(sql, rows)

    def executescript(self, script: str) -> Cursor:
        return self.cursor().executescript(script)

    def commit(self) -> None:
        self._end("COMMIT")

    def rollback(self) -> None:
        self._end("ROLLBACK")

    def close(self) -> None:
        """The database is removed when its store is no longer used."""

    def _end(self, sql: str) -> None:
        # The savepoint begins a transaction if none is open.
        self.execute("SAVEPOINT ending").execute(sql)


@functools.lru_cache(maxsize=64)
def _cursor_with(columns: tuple[str, ...]) -> sqlite3.Cursor:
    """A cursor of Python's own SQLite with these columns. `sqlite3.Row` takes its names from no other kind."""
    names = ", ".join('NULL AS "' + name.replace('"', '""') + '"' for name in columns)
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        return connection.execute(f"SELECT {names} WHERE 0")


def _run(run: Callable[..., Any], sql: str, params: Sequence[Any]) -> Any:
    try:
        return run(sql, *params)
    except StoreError as error:
        raise _ERRORS.get(error.kind, sqlite3.OperationalError)(str(error)) from None
