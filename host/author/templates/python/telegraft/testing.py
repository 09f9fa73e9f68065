"""Runs a module in memory: its real dispatch and its real statements, on your Python's `sqlite3`, without a host.

It does not have the host's rules and limits: SQL that the host rejects may work here.
"""

import collections
import math
import sqlite3

from . import ON_ALARM, Context, Failure, Store, StoreError, codec

#: An event that a write has emitted. Its position is the index of the entry and its number within that: "12.0".
Event = collections.namedtuple("Event", "position topic payload")

#: An alarm that has not fired, or only with failures. `due_us` is the time of the next attempt, or None if it is parked.
#: `failure` is the `Failure` of the last attempt.
PendingAlarm = collections.namedtuple("PendingAlarm", "name payload at_us due_us failures failure")

# As on a host: the pause after an alarm's first failure, which doubles with each further one, and the number of failures after
# which it is parked.
_FIRST_PAUSE_US = 1_000_000
_ATTEMPTS_MAX = 10


class MemoryStore(Store):
    """SQLite in memory."""

    def __init__(self):
        self.connection = sqlite3.connect(":memory:", isolation_level=None)
        #: What the current entry has emitted: "emit", a topic and a payload; or "follow" or "unfollow", and two topics.
        self.emitted = []
        #: Each `PendingAlarm`, by its name.
        self.alarms = {}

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

    def emit(self, topic, payload=b""):
        self._require_write()
        self.emitted.append(("emit", topic, payload))

    def follow(self, topic, other):
        self._require_write()
        self.emitted.append(("follow", topic, other))

    def unfollow(self, topic, other):
        self._require_write()
        self.emitted.append(("unfollow", topic, other))

    def set_alarm(self, name, at_us, payload=b""):
        self._require_write()
        self.alarms[name] = PendingAlarm(name, payload, at_us, at_us, 0, None)

    def cancel_alarm(self, name):
        self._require_write()
        self.alarms.pop(name, None)

    def _require_write(self):
        if self.connection.execute("PRAGMA query_only").fetchone()[0]:
            raise Failure("ABORTED", "only writes and migrations can emit events and change alarms")


class Subscriber:
    """A subscription to a streaming method; see `Machine.subscribe`."""

    def __init__(self, method, selection, emitted, position):
        self._method = method
        self._topics = {method.topic(key) for key in selection.keys}
        self._prefixes = tuple(method.topic(prefix) for prefix in selection.prefixes)
        self._emitted = emitted
        self._position = position
        # The selection is the newest one, so undo its changes since the position.
        for _, kind, topic, other in reversed(self._ahead()):
            if kind != "emit" and self._selects(topic):
                self._link(other, kind == "unfollow")

    def receive(self):
        """The messages that the subscriber has not had yet, each with its `position`."""
        messages = []
        for position, kind, topic, value in self._ahead():
            self._position = position
            if self._selects(topic) and kind == "emit":
                messages.append(codec.decode(self._method.reply, value))
                messages[-1].position = "%d.%d" % position
            elif self._selects(topic):
                self._link(value, kind == "follow")
        return messages

    def _ahead(self):
        return [emitted for emitted in self._emitted if emitted[0] > self._position]

    def _selects(self, topic):
        return topic in self._topics or topic.startswith(self._prefixes)

    def _link(self, other, is_followed):
        (self._topics.add if is_followed else self._topics.discard)(other)


class Machine:
    """Applies entries to a module, one after the other. Time and entropy depend only on the entry's index."""

    def __init__(self, module, store=None):
        """A machine at the module's schema. Pass a `store` created by another module to test an upgrade."""
        self.module = module
        self.caller = None
        self.index = 0
        self.time_us = 1_700_000_000_000_000
        self._emitted = []
        self.store = store or MemoryStore()
        if store is None:
            self.upgrade(None)

    def upgrade(self, from_schema):
        """Activates the module on a store of this schema (None: an empty one)."""
        self.index += 1
        self._rolling_back(lambda: self.module.init(self.store, self._context(), from_schema))

    def downgrade(self, to_schema):
        """Rolls back to a version of the module with this schema."""
        self.index += 1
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

    def subscribe(self, method, /, **fields):
        """Calls a streaming method, and returns a `Subscriber`. It begins after the position in the field `after`; without
        one, after the newest entry. Raises `Failure`."""
        index, _, number = (fields.get("after") or str(self.index)).partition(".")
        position = int(index), int(number) if number else math.inf
        return Subscriber(self.module.method(method), self.read(method, **fields), self._emitted, position)

    def events(self):
        """Each `Event` of the writes that have succeeded, in their order."""
        return [Event("%d.%d" % at, topic, payload) for at, kind, topic, payload in self._emitted if kind == "emit"]

    def alarms(self):
        """Each `PendingAlarm`: the earliest first, the parked ones last."""
        return sorted(self.store.alarms.values(), key=lambda alarm: (alarm.due_us is None, alarm.due_us, alarm.name))

    def advance(self, seconds):
        """Lets time pass, and fires the alarms that become due, each in an entry at its time. Alarms fire only here. One that
        fails is tried again after growing pauses and then parked, as on a host; `alarms` shows its failure."""
        until_us = self.time_us + round(seconds * 1_000_000)
        while due := [alarm for alarm in self.alarms() if alarm.due_us is not None and alarm.due_us <= until_us]:
            self._fire(due[0])
        self.time_us = max(self.time_us, until_us)

    def _fire(self, alarm):
        self.index += 1
        self.time_us = max(self.time_us + 1_000, alarm.due_us)
        del self.store.alarms[alarm.name]
        fields = {"name": alarm.name, "payload": alarm.payload, "at_us": alarm.at_us, "failures": alarm.failures}
        try:
            self._rolling_back(lambda: self.module.apply(self.store, self._context(), ON_ALARM, codec.encode(codec.Alarm, fields)))
        except Failure as failure:
            failures = alarm.failures + 1
            due_us = self.time_us + (_FIRST_PAUSE_US << alarm.failures) if failures < _ATTEMPTS_MAX else None
            self.store.alarms[alarm.name] = alarm._replace(due_us=due_us, failures=failures, failure=failure)

    def _context(self, caller=None):
        entropy = (self.index * 0x9E3779B97F4A7C15 & (1 << 64) - 1, self.index)
        return Context(self.index, self.time_us, entropy, caller)

    def _call(self, answer, name, fields):
        method = self.module.method(name)
        request = codec.encode(method.request, fields)
        reply = codec.Selection if method.is_stream else method.reply
        return codec.decode(reply, answer(self.store, self._context(self.caller), method.path, request))

    def _rolling_back(self, run):
        """Rolls back what an entry wrote if it fails, like the host."""
        self.store.connection.execute("SAVEPOINT entry")
        alarms, self.store.emitted = dict(self.store.alarms), []
        try:
            reply = run()
            self._emitted += [((self.index, number), *emitted) for number, emitted in enumerate(self.store.emitted)]
            return reply
        except BaseException:
            self.store.alarms = alarms
            self.store.connection.execute("ROLLBACK TO entry")
            raise
        finally:
            self.store.connection.execute("RELEASE entry")
