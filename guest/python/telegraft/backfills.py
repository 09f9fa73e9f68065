"""Backfills: work on all rows of a table that a migration leaves to later entries.

While any is unfinished, the table `telegraft_backfills` has a row for each backfill of the newest migration, and the alarm
`telegraft/backfill` is set. `telegraft machine backfills` reads both. The libraries for the other languages use the same.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import telegraft

#: The alarm that takes the next step.
ALARM = "telegraft/backfill"

# Default numbers of rows in a step. Before the work begins, steps count the rows, and take `_COUNT_FACTOR` times as many.
_UPDATE_ROWS = 1_000
_FUNCTION_ROWS = 100
_COUNT_FACTOR = 10
_ALL_ROWS = 0xFFFF_FFFF

# `phase` is 'waiting', 'counting', 'running' or 'done'. `step_rows` is the size of the next step.
_CREATE = (
    "CREATE TABLE IF NOT EXISTS telegraft_backfills (position INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, "
    "phase TEXT NOT NULL, rows_done INTEGER NOT NULL, rows_total INTEGER NOT NULL, step_rows INTEGER NOT NULL)"
)
_UNFINISHED = "SELECT name, phase, step_rows FROM telegraft_backfills WHERE phase <> 'done' ORDER BY position"
_KEYS = "telegraft_backfill_keys"

#: Takes the store, the context, and the condition for the rows of a step.
Step = Callable[[Any, Any, str], object]


class Backfill:
    """Work on every row that a table has, in small steps between clients' writes. A `Migration` starts it.

    `name` is unique in the module. `key` has the columns of the table's primary key ("chat, id"), or "rowid". Each step runs
    `UPDATE table SET set` on 1,000 rows, or calls `run` for 100, unless `step_rows` sets another maximum. `run` takes the store,
    the context, and a condition in SQL for the step's rows, which may be none: `f"SELECT id, name FROM users WHERE {batch}"`.
    That names the table, so give it no alias.

    The module's own writes must keep the rows right that they insert or change, and the work must be right for these rows too:
    it may or may not reach them.
    """

    def __init__(
        self, name: str, *, table: str, key: str, set: str | None = None, run: Step | None = None, step_rows: int | None = None
    ) -> None:
        has_work = isinstance(set, str) if run is None else callable(run) and set is None
        if not has_work or not all(text and isinstance(text, str) for text in (name, table, key)):
            raise TypeError("a backfill has a name, a table and a key, which are texts, and either `set` or `run`")
        if step_rows is None:
            step_rows = _FUNCTION_ROWS if run else _UPDATE_ROWS
        if not isinstance(step_rows, int) or not 1 <= step_rows <= _ALL_ROWS:
            raise ValueError(f"step_rows of the backfill {name} must be a whole number from 1 to {_ALL_ROWS}")
        self.name, self.table, self.key, self.set, self.run, self.step_rows = name, table, key, set, run, step_rows

    def is_done(self, store: Any) -> bool:
        """Whether all rows have been handled. Also in reads."""
        return all(name != self.name for name, _, _ in _unfinished(store))


class _MigrationTuple(NamedTuple):
    """Programs may unpack a migration into these three, so its name is not an element."""

    up: Callable[[Any], object]
    down: Callable[[Any], object] | None = None
    backfills: Sequence[Backfill] = ()


class Migration(_MigrationTuple):
    """An element of a module's `migrations`, with the function that undoes it, and the backfills that it starts.

    Machines record its `name`, so that branches that each add a migration can be merged in any order. All later migrations need
    a name too.
    """

    name: str | None = None

    def __new__(  # noqa: PYI034, because `Self` needs Python 3.11
        cls,
        up: Callable[[Any], object],
        down: Callable[[Any], object] | None = None,
        backfills: Sequence[Backfill] = (),
        name: str | None = None,
    ) -> "Migration":
        migration = super().__new__(cls, up, down, backfills)
        migration.name = name
        return migration

    def _replace(self, **changes: Any) -> "Migration":
        name = changes.pop("name", self.name)
        migration = super()._replace(**changes)
        migration.name = name
        return migration

    # `copy.replace` would otherwise call the tuple's method, which drops the name.
    __replace__ = _replace


def as_migration(step: Any) -> Migration:
    """Converts an element of a module's `migrations`, which may also be a function or a pair of them."""
    if isinstance(step, Migration):
        return step
    return Migration(*step) if isinstance(step, tuple) else Migration(step)


def check_backfills(migrations: Sequence[Migration]) -> None:
    """Raises unless the migrations have lists of backfills with different names."""
    names = set()
    for migration in migrations:
        if not isinstance(migration.backfills, list | tuple) or not all(isinstance(it, Backfill) for it in migration.backfills):
            raise TypeError("the backfills of a migration are a list of `Backfill`")
        for backfill in migration.backfills:
            if backfill.name in names:
                raise LookupError(f"two backfills have the name {backfill.name}")
            names.add(backfill.name)


def _unfinished(store: Any) -> list[tuple[str, str, int]]:
    try:
        return list(store.query(_UNFINISHED))
    except telegraft.StoreError as error:
        # The table exists only while there are any.
        if error.kind == "invalid":
            return []
        raise


def _grown(backfill: Backfill, rows: int) -> int:
    """The size of the step after one of `rows`. One that failures have made small grows slowly, because each costs a pause."""
    return min(rows + rows // 16 + 1, backfill.step_rows)


def _refusal(message: str) -> Exception:
    failure: Callable[[str, str], Exception] = telegraft.Failure
    return failure("FAILED_PRECONDITION", message)


class _Cursor:
    """Which rows a step gets. A table has the keys that mark them, so that no key passes through the module: `first` and `last`
    of the rows when the backfill began, and `from` and `through` of the step's."""

    def __init__(self, store: Any, backfill: Backfill) -> None:
        self._store, self._table = store, backfill.table
        self._columns = [f"{backfill.table}.{column.strip()}" for column in backfill.key.split(",")]
        self._key = ", ".join(self._columns)
        self._stored = ", ".join(f"k{number}" for number in range(len(self._columns)))

    def begin(self) -> bool:
        """Goes to the first row. Returns whether there is one."""
        if self._store.first(f"SELECT 1 FROM {self._table} WHERE {' IS NULL OR '.join(self._columns)} IS NULL LIMIT 1"):
            raise _refusal(f"a backfill would miss the rows that have NULL in its key ({self._key}): use the key rowid")
        self._store.execute(f"DROP TABLE IF EXISTS {_KEYS}")
        self._store.execute(f"CREATE TABLE {_KEYS} (mark TEXT PRIMARY KEY, {self._stored})")
        self._mark("last", f"ORDER BY {' DESC, '.join(self._columns)} DESC LIMIT 1")
        has_rows = self._mark("first", f"ORDER BY {self._key} LIMIT 1")
        self.rewind()
        return has_rows

    def rewind(self) -> None:
        self._copy("first", "from")

    def select(self, rows: int) -> int:
        """Makes the next `rows` the batch, or all that are left. Returns their number."""
        left = f"{self._compared('>=', 'from')} AND {self._compared('<=', 'last')}"
        if self._mark("through", f"WHERE {left} ORDER BY {self._key} LIMIT 1 OFFSET ?", rows - 1):
            return rows
        self._copy("last", "through")
        return int(self._store.first(f"SELECT count(*) FROM {self._table} WHERE {self.batch()}")[0])

    def batch(self) -> str:
        """The condition for the rows of the batch."""
        return f"({self._compared('>=', 'from')} AND {self._compared('<=', 'through')})"

    def no_rows(self) -> str:
        """A condition that names the key, and holds for no row."""
        return f"(({self._key}) > ({self._key}) AND 1 = 0)"

    def advance(self) -> bool:
        """Goes to the first row after the batch. Returns whether there is one."""
        left = f"{self._compared('>', 'through')} AND {self._compared('<=', 'last')}"
        return self._mark("from", f"WHERE {left} ORDER BY {self._key} LIMIT 1")

    def _compared(self, operator: str, mark: str) -> str:
        """The `+` removes the affinity of a mark's columns. With one, SQLite would seek only by the key's first column."""
        return f"({self._key}) {operator} (SELECT {self._stored.replace('k', '+k')} FROM {_KEYS} WHERE mark = '{mark}')"

    def _mark(self, mark: str, clauses: str, *params: int) -> bool:
        return bool(self._store.execute(f"REPLACE INTO {_KEYS} SELECT '{mark}', {self._key} FROM {self._table} {clauses}", *params))

    def _copy(self, mark: str, to: str) -> None:
        self._store.execute(f"REPLACE INTO {_KEYS} SELECT ?, {self._stored} FROM {_KEYS} WHERE mark = ?", to, mark)


class _Current(NamedTuple):
    backfill: Backfill
    is_counting: bool
    step_rows: int


class Backfills:
    """The backfills of one migration, in one entry. For `Module`. `enter` is told each of the author's functions before it runs."""

    def __init__(self, backfills: Sequence[Backfill], store: Any, context: Any, enter: Callable[[object], None]) -> None:
        self._all = {backfill.name: backfill for backfill in backfills}
        self._store, self._context, self._enter_function = store, context, enter

    def start(self) -> None:
        """Leaves the work to alarms."""
        for name, _, _ in _unfinished(self._store):
            self._named(name)
        self._store.execute(_CREATE)
        self._store.execute("DELETE FROM telegraft_backfills")
        for position, backfill in enumerate(self._all.values()):
            # So a mistake in the SQL refuses the activation, and shows in every test.
            self._work(backfill, _Cursor(self._store, backfill).no_rows())
            sql = "INSERT INTO telegraft_backfills VALUES (?, ?, 'waiting', 0, 0, ?)"
            self._store.execute(sql, position, backfill.name, backfill.step_rows)
        self._schedule()

    def finish(self) -> None:
        """Does all work that is left, now."""
        if not self._is_unfinished():
            return
        while current := self._current():
            if current.is_counting:
                self._end_count(current.backfill)
            self._step(current.backfill, current.step_rows if current.backfill.run else _ALL_ROWS)
        self._store.cancel_alarm(ALARM)
        self._drop_tables()

    def abandon(self) -> None:
        """Gives up the work that is left."""
        if self._is_unfinished():
            self._store.cancel_alarm(ALARM)
            self._drop_tables()

    def on_alarm(self, failures: int) -> None:
        """Takes one step, which has failed this often."""
        if current := self._current():
            # A step may have exceeded a limit. If it has a bad row instead, the rows before that get done.
            rows = max(1, current.step_rows >> 2 * failures)
            (self._count if current.is_counting else self._step)(current.backfill, rows)
        self._schedule()

    def _is_unfinished(self) -> bool:
        return any(name in self._all for name, _, _ in _unfinished(self._store))

    def _schedule(self) -> None:
        """Asks for the next step, or cleans up after the last one."""
        if self._current():
            self._store.set_alarm(ALARM, self._context.time_us)
        else:
            self._drop_tables()

    def _current(self) -> _Current | None:
        """The backfill whose turn it is. One that has waited begins, and is done at once if its table is empty."""
        while unfinished := _unfinished(self._store):
            name, phase, step_rows = unfinished[0]
            backfill = self._named(name)
            if phase != "waiting":
                return _Current(backfill, phase == "counting", min(step_rows, backfill.step_rows))
            self._enter(backfill, "counting" if _Cursor(self._store, backfill).begin() else "done")
        return None

    def _named(self, name: str) -> Backfill:
        if name not in self._all:
            advice = "let the module that began it finish it"
            raise _refusal(f"the backfill {name} is unfinished, and this module does not have it: {advice}")
        return self._all[name]

    def _count(self, backfill: Backfill, rows: int) -> None:
        cursor = _Cursor(self._store, backfill)
        sql = "UPDATE telegraft_backfills SET rows_total = rows_total + ?, step_rows = ? WHERE name = ?"
        self._store.execute(sql, cursor.select(rows * _COUNT_FACTOR), _grown(backfill, rows), backfill.name)
        if not cursor.advance():
            self._end_count(backfill)

    def _end_count(self, backfill: Backfill) -> None:
        _Cursor(self._store, backfill).rewind()
        self._enter(backfill, "running")

    def _step(self, backfill: Backfill, rows: int) -> None:
        """Handles the next rows."""
        cursor = _Cursor(self._store, backfill)
        handled = cursor.select(rows)
        self._work(backfill, cursor.batch())
        sql = "UPDATE telegraft_backfills SET rows_done = rows_done + ?, step_rows = ? WHERE name = ?"
        self._store.execute(sql, handled, _grown(backfill, rows), backfill.name)
        if not cursor.advance():
            self._enter(backfill, "done")

    def _work(self, backfill: Backfill, batch: str) -> None:
        if backfill.run:
            self._enter_function(backfill.run)
            backfill.run(self._store, self._context, batch)
        else:
            self._store.execute(f"UPDATE {backfill.table} SET {backfill.set}\nWHERE {batch}")

    def _enter(self, backfill: Backfill, phase: str) -> None:
        self._store.execute("UPDATE telegraft_backfills SET phase = ? WHERE name = ?", phase, backfill.name)

    def _drop_tables(self) -> None:
        self._store.execute("DROP TABLE IF EXISTS telegraft_backfills")
        self._store.execute(f"DROP TABLE IF EXISTS {_KEYS}")
