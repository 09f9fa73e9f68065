"""Runs a module in memory: its real dispatch and its real statements, on your Python's `sqlite3`, without a host.

It does not have the host's rules and limits: SQL that the host rejects may work here.
"""

import sqlite3

from . import Context, Store, StoreError, codec


class MemoryStore(Store):
    """SQLite in memory."""

    def __init__(self):
        self.connection = sqlite3.connect(":memory:", isolation_level=None)

    def _run(self, sql, params):
        try:
            cursor = self.connection.execute(sql, params)
            return cursor, cursor.fetchall()
        except sqlite3.IntegrityError as error:
            raise StoreError("constraint", str(error)) from None
        except sqlite3.Error as error:
            kind = "too-large" if "too big" in str(error) else "invalid"
            raise StoreError(kind, str(error)) from None

    def execute(self, sql, *params):
        cursor, _ = self._run(sql, params)
        return max(cursor.rowcount, 0)

    def rows(self, sql, *params):
        cursor, rows = self._run(sql, params)
        return [column[0] for column in cursor.description or ()], rows


class Machine:
    """Applies entries to a module, one after the other. Time and entropy depend only on the entry's index."""

    def __init__(self, module, store=None):
        """A machine at the module's schema. Pass a `store` created by another module to test an upgrade."""
        self.module = module
        self.caller = None
        self.index = 1
        self.time_us = 1_700_000_000_000_000
        self.store = store or MemoryStore()
        if store is None:
            self.upgrade(None)

    def upgrade(self, from_schema):
        """Activates the module on a store of this schema (None: an empty one)."""
        self._rolling_back(lambda: self.module.init(self.store, self._context(), from_schema))

    def downgrade(self, to_schema):
        """Rolls back to a version of the module with this schema."""
        self._rolling_back(lambda: self.module.downgrade(self.store, self._context(), to_schema))

    def call_as(self, caller):
        """Sets the `Caller` of the following writes and reads, and returns the machine. At first it is anonymous."""
        self.caller = caller
        return self

    def apply(self, method, /, **fields):
        """Applies one command, named as in the .proto ("CreatePoll"); the reply is a message. Raises `Failure`."""
        self.index += 1
        self.time_us += 1_000
        return self._rolling_back(lambda: self._call(self.module.apply, method, fields))

    def read(self, method, /, **fields):
        """Answers one query; otherwise as `apply`."""
        self.store.connection.execute("PRAGMA query_only = true")
        try:
            return self._call(self.module.read, method, fields)
        finally:
            self.store.connection.execute("PRAGMA query_only = false")

    def _context(self, caller=None):
        entropy = (self.index * 0x9E3779B97F4A7C15 & (1 << 64) - 1, self.index)
        return Context(self.index, self.time_us, entropy, caller)

    def _call(self, answer, name, fields):
        method = self.module.method(name)
        request = codec.encode(method.request, fields)
        return codec.decode(method.reply, answer(self.store, self._context(self.caller), method.path, request))

    def _rolling_back(self, run):
        """Rolls back what an entry wrote if it fails, like the host."""
        self.store.connection.execute("SAVEPOINT entry")
        try:
            return run()
        except BaseException:
            self.store.connection.execute("ROLLBACK TO entry")
            raise
        finally:
            self.store.connection.execute("RELEASE entry")
