"""Runs a module in memory: its real dispatch and its real statements, on your Python's `sqlite3`, without a host.

Events and alarms have the host's limits. SQL does not have its rules and limits: what the host rejects may work here.
During a call, clocks and random sources give the entry's time and entropy, as on a host. Files and sockets work only here.
"""

import collections
import math
import os
import re
import sqlite3
import time

from . import ON_ALARM, Context, Failure, Store, StoreError, codec, entry

#: An event that a write has emitted. Its position is the index of the entry and its number within that: "12.0".
Event = collections.namedtuple("Event", "position topic payload")

#: An alarm that has not fired, or only with failures. `due_us` is the time of the next attempt, or None if it is parked.
#: `failure` is the `Failure` of the last attempt.
PendingAlarm = collections.namedtuple("PendingAlarm", "name payload at_us due_us failures failure")

# As on a host: the pause after an alarm's first failure, which doubles with each further one, and the number of failures after
# which it is parked.
_FIRST_PAUSE_US = 1_000_000
_ATTEMPTS_MAX = 10

# The host's limits: of a topic or an alarm's name, of the payloads, and of all events and changes of alarms in one call.
_NAME_BYTES_MAX = 256
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_EVENT_BYTES_MAX = 1 << 20
_ALARM_BYTES_MAX = 64 << 10
_COUNT_MAX = 10_000
_BYTES_MAX = 4 << 20

# A module's local time is UTC.
os.environ["TZ"] = "UTC"
time.tzset()


class MemoryStore(Store):
    """SQLite in memory."""

    def __init__(self):
        self.connection = sqlite3.connect(":memory:", isolation_level=None)
        self._begin_entry(0)
        #: Each `PendingAlarm`, by its name.
        self.alarms = {}

    def _run(self, sql, params):
        try:
            cursor = self.connection.execute(sql, params)
            return cursor, cursor.fetchall()
        except sqlite3.IntegrityError as error:
            raise StoreError("constraint", str(error)) from None
        except sqlite3.Error as error:
            kind = "too-large" if isinstance(error, sqlite3.DataError) else "invalid"
            raise StoreError(kind, str(error)) from None

    def execute(self, sql, *params):
        cursor, _ = self._run(sql, params)
        return max(cursor.rowcount, 0)

    def rows(self, sql, *params):
        cursor, rows = self._run(sql, params)
        return [column[0] for column in cursor.description or ()], rows

    def emit(self, topic, payload=b""):
        self._admit([topic], [], payload, _EVENT_BYTES_MAX)
        self.emitted.append(("emit", topic, payload))

    def follow(self, topic, other):
        self._admit([topic, other], [])
        self.emitted.append(("follow", topic, other))

    def unfollow(self, topic, other):
        self._admit([topic, other], [])
        self.emitted.append(("unfollow", topic, other))

    def set_alarm(self, name, at_us, payload=b""):
        self._admit([], [name], payload, _ALARM_BYTES_MAX)
        # As on a host, an alarm for a past time is due at the time of its entry.
        self.alarms[name] = PendingAlarm(name, payload, at_us, max(at_us, self._time_us), 0, None)

    def cancel_alarm(self, name):
        self._admit([], [name])
        self.alarms.pop(name, None)

    def _begin_entry(self, time_us):
        #: What the current entry has emitted: "emit", a topic and a payload; or "follow" or "unfollow", and two topics.
        self.emitted = []
        self._time_us, self._count, self._bytes, self._refusal = time_us, 0, 0, None

    def _admit(self, topics, names, payload=b"", payload_max=0):
        """Checks an event or a change of an alarm like a host, which ends the call even if the module catches the failure."""
        sizes = [len(name.encode()) for name in topics + names]
        self._count += 1
        self._bytes += sum(sizes) + len(payload)
        if self.connection.execute("PRAGMA query_only").fetchone()[0]:
            code, why = "ABORTED", "only writes and migrations can do that"
        elif any(topic.startswith("changes/") for topic in topics):
            code, why = "ABORTED", 'topics that begin with "changes/" are the host\'s'
        elif not all(1 <= size <= _NAME_BYTES_MAX for size in sizes) or _CONTROL.search("".join(topics + names)):
            code, why = "ABORTED", f"a topic or a name must have 1 to {_NAME_BYTES_MAX} bytes, and no control characters"
        elif len(payload) > payload_max:
            code, why = "RESOURCE_EXHAUSTED", f"the payload has {len(payload)} bytes, over the limit of {payload_max}"
        elif self._count > _COUNT_MAX or self._bytes > _BYTES_MAX:
            code, why = "RESOURCE_EXHAUSTED", f"one call can have at most {_COUNT_MAX} of them, with {_BYTES_MAX} bytes in all"
        else:
            return
        self._refusal = self._refusal or Failure(code, f"the module cannot emit this event, or change this alarm: {why}")
        raise self._refusal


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
        self._rolling_back(lambda: self._run(self.module.init, from_schema))

    def downgrade(self, to_schema):
        """Rolls back to a version of the module with this schema."""
        self.index += 1
        self._rolling_back(lambda: self._run(self.module.downgrade, to_schema))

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
            self._rolling_back(lambda: self._run(self.module.apply, ON_ALARM, codec.encode(codec.Alarm, fields)))
        except Failure as failure:
            failures = alarm.failures + 1
            due_us = self.time_us + (_FIRST_PAUSE_US << alarm.failures) if failures < _ATTEMPTS_MAX else None
            self.store.alarms[alarm.name] = alarm._replace(due_us=due_us, failures=failures, failure=failure)

    def _run(self, answer, *arguments, caller=None, is_read=False):
        entropy = (self.index * 0x9E3779B97F4A7C15 & (1 << 64) - 1, self.index)
        entry.begin(self.index, self.time_us, entropy, is_read)
        try:
            return answer(self.store, Context(self.index, self.time_us, entropy, caller), *arguments)
        finally:
            entry.end()

    def _call(self, answer, name, fields):
        method = self.module.method(name)
        request = codec.encode(method.request, fields)
        reply = codec.Selection if method.is_stream else method.reply
        return codec.decode(reply, self._run(answer, method.path, request, caller=self.caller, is_read=method.is_query))

    def _rolling_back(self, run):
        """Rolls back what an entry wrote if it fails, like the host."""
        self.store.connection.execute("SAVEPOINT entry")
        self.store._begin_entry(self.time_us)
        alarms = dict(self.store.alarms)
        try:
            reply = run()
            if self.store._refusal:
                raise self.store._refusal
            self._emitted += [((self.index, number), *emitted) for number, emitted in enumerate(self.store.emitted)]
            return reply
        except BaseException:
            self.store.alarms = alarms
            self.store.connection.execute("ROLLBACK TO entry")
            raise
        finally:
            self.store.connection.execute("RELEASE entry")
