"""The table `telegraft_migrations`, in which a machine records the names of the migrations that it has run, and in which order.

The libraries for the other languages use the same, and hosts recognize its statements.
"""

from collections.abc import Callable, Sequence
from typing import Any

import telegraft

from .backfills import Migration

_CREATE = (
    "CREATE TABLE IF NOT EXISTS telegraft_migrations (module TEXT NOT NULL, position INTEGER NOT NULL, "
    "name TEXT NOT NULL, PRIMARY KEY (module, position)) WITHOUT ROWID"
)


def check_names(migrations: Sequence[Migration]) -> None:
    """Raises unless machines can tell the migrations apart."""
    names: set[str] = set()
    for number, migration in enumerate(migrations, 1):
        if migration.name is None:
            if names:
                raise LookupError(f"migration {number} needs a name, because an earlier one has a name: write Migration(up, name=...)")
        elif not isinstance(migration.name, str) or not migration.name:
            raise TypeError(f"the name of migration {number} must be a text that is not empty")
        elif migration.name in names:
            raise LookupError(f"two migrations have the name {migration.name}")
        else:
            names.add(migration.name)


def _refusal(message: str) -> Exception:
    failure: Callable[[str, str], Exception] = telegraft.Failure
    return failure("FAILED_PRECONDITION", message)


class MigrationRecords:
    """The records of one module, in one entry. A module whose migrations have no names runs no statement here."""

    def __init__(self, store: Any, module: str, migrations: Sequence[Migration]) -> None:
        self._store = store
        self._module = module
        self._migrations = migrations
        #: The names of the migrations that have run, by the schema versions to which they have led.
        self._names = self._read() if any(migration.name for migration in migrations) else {}

    def run_order(self, applied_count: int) -> list[Migration]:
        """The migrations in the order in which this machine runs them: first those that have run, and then the others.

        One without a record has run at its place in the list.
        """
        listed_names = [migration.name for migration in self._migrations]
        order: list[int] = []
        for place, listed_name in enumerate(listed_names[:applied_count]):
            name = self._names.get(place + 1)
            if name is None:
                order.append(place)
            elif name not in listed_names:
                advice = "merge the branch that has it, or restore its name"
                raise _refusal(f"the migration {name} has run, and this version does not have it: {advice}")
            elif listed_name is None:
                raise _refusal(f"migration {place + 1} has no name, and {name} has run in its place: give it a name")
            elif listed_names.index(name) in order:
                raise _refusal(f"the migration {name} stands before one that has run without a name: move it back")
            else:
                order.append(listed_names.index(name))
        order += [place for place in range(len(listed_names)) if place not in order]
        return [self._migrations[place] for place in order]

    def add(self, position: int, migration: Migration) -> None:
        """Records that a migration leads to the schema version `position`, if it has a name."""
        if migration.name is None or self._names.get(position) == migration.name:
            return
        if not self._names:
            self._store.execute(_CREATE)
        self._store.execute("REPLACE INTO telegraft_migrations VALUES (?, ?, ?)", self._module, position, migration.name)
        self._names[position] = migration.name

    def remove_after(self, schema: int) -> None:
        """Removes the records of the migrations after this schema version."""
        if self._names:
            self._store.execute("DELETE FROM telegraft_migrations WHERE module = ? AND position > ?", self._module, schema)

    def _read(self) -> dict[int, str]:
        try:
            rows = self._store.query("SELECT position, name FROM telegraft_migrations WHERE module = ?", self._module)
        except telegraft.StoreError as error:
            # The first named migration creates the table.
            if error.kind == "invalid":
                return {}
            raise
        return {row[0]: row[1] for row in rows}
