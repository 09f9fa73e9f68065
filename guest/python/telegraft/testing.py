"""Runs a module on your Python, without Wasm and without a cluster: its real dispatch, and its statements on a host's own store.

During a call, clocks and random sources give the entry's time and entropy, as on a host. Files and sockets work only here.
"""

import collections
import functools
import hashlib
import importlib
import math
import os
import pathlib
import sys
import time
import uuid
import zlib

from . import ON_ALARM, ON_RESULT, ON_STREAM, RECHECK, Caller, Context, Failure, calls, codec, entry, variables, zones
from .native import MemoryStore, PendingAlarm
from .network import Network
from .open_calls import OpenStream, StillWaiting, WaitingCall
from .pending import PendingRequest, PendingWrite, failed, responded
from .replies import Status
from .wishes import Wishes

__all__ = [
    "Event",
    "Machine",
    "MemoryStore",
    "Network",
    "OpenStream",
    "PendingAlarm",
    "PendingRequest",
    "PendingWrite",
    "StillWaiting",
    "Subscriber",
    "WaitingCall",
    "module_of",
]

#: An event that a write has emitted. Its position is the index of the entry and its number within that: "12.0".
Event = collections.namedtuple("Event", "position topic payload")

# As on a host: the pause after the first failure of an alarm or a handler, which doubles with each further one, and the number of
# failures after which it is parked.
_FIRST_PAUSE_US = 1_000_000
_ATTEMPTS_MAX = 10

# A module's local time is UTC.
os.environ["TZ"] = "UTC"
time.tzset()


class Subscriber:
    """A subscription to a streaming method; see `Machine.subscribe`."""

    def __init__(self, method, read_selection, emitted, position):
        self._method = method
        self._read_selection = read_selection
        self._emitted = emitted
        self._position = position
        self._rejection = None
        self._select()

    def receive(self):
        """The messages that the subscriber has not had yet, each with its `position`. If a `recheck` has ended the subscription,
        and no message from before that is left, raises the `Failure`."""
        messages = []
        for position, kind, topic, value in self._ahead():
            self._position = position
            if self._rejection or not self._selects(topic):
                continue
            if kind == "emit":
                messages.append(codec.decode(self._method.reply, value))
                messages[-1].position = "%d.%d" % position
            elif (kind, value) == ("unfollow", RECHECK):
                self._recheck()
            else:
                self._link(value, kind == "follow")
        if self._rejection and not messages:
            raise self._rejection
        return messages

    def _select(self):
        selection = self._read_selection()
        self._topics = {self._method.topic(key) for key in selection.keys}
        self._prefixes = tuple(self._method.topic(prefix) for prefix in selection.prefixes)
        # The selection is the newest one, so undo its changes since the position.
        for _, kind, topic, other in reversed(self._ahead()):
            if kind != "emit" and other != RECHECK and self._selects(topic):
                self._link(other, kind == "unfollow")

    def _recheck(self):
        try:
            self._select()
        except Failure as failure:
            self._rejection = failure

    def _ahead(self):
        return [emitted for emitted in self._emitted if emitted[0] > self._position]

    def _selects(self, topic):
        return topic in self._topics or topic.startswith(self._prefixes)

    def _link(self, other, is_followed):
        (self._topics.add if is_followed else self._topics.discard)(other)


class Machine:
    """Applies entries to a module, one after the other. Time and entropy depend only on the entry's index, and on the name in a
    `Network`."""

    def __init__(self, module, store=None, *, settings=None):
        """A machine at the module's schema. Pass a `store` created by another module to test an upgrade."""
        self.module = module
        self.name = ""
        self.caller = None
        self.index = 0
        self.time_us = 1_700_000_000_000_000
        self._emitted = []
        self._waiting_calls = []
        self._streams = []
        self.store = store or MemoryStore()
        self.store.continuity["serving_since_us"] = self.time_us
        for name, value in (settings or {}).items():
            self.set(name, value)
        if store is None:
            self.upgrade(None)

    def set(self, name, value):
        """Changes a setting; None removes it."""
        if not isinstance(value, str | None):
            raise TypeError(f"the setting {name} is a {type(value).__name__}: want str")
        self.store.settings[name] = value

    def upload(
        self, content: bytes = b"", *, name: str = "file", content_type: str = "application/octet-stream", uploader: str | None = None
    ) -> str:
        """Adds a file that a write can attach, and returns its id. Its link will be `/files/` and that id. The uploader is by default
        the caller."""
        if uploader is None:
            uploader = self.caller.principal if self.caller else ""
        return self.store.upload(name, content_type, content, uploader)

    def upgrade(self, from_schema):
        """Activates the module on a store of this schema (None: an empty one)."""
        self.index += 1
        self._enter("migration", lambda: self._run(self.module.init, from_schema))

    def downgrade(self, to_schema):
        """Rolls back to a version of the module with this schema."""
        self.index += 1
        self._enter("migration", lambda: self._run(self.module.downgrade, to_schema))

    def call_as(self, caller):
        """Sets the `Caller` of the following writes and reads, and returns the machine. At first it is anonymous."""
        self.caller = caller
        return self

    def apply(self, method, /, **fields):
        """Applies one command, named as in the .proto ("CreatePoll"); the reply is a message. Raises `Failure`, or
        `StillWaiting` if the command has been applied, and the read that answers it waits."""
        return self._begin(self._unary(method), fields, is_read=False).result()

    def read(self, method, /, **fields):
        """Answers one query; otherwise as `apply`."""
        found = self._unary(method)
        if found.is_stream:
            return self._select(found, fields, self.caller)
        return self._begin(found, fields, is_read=True).result()

    def start(self, method, /, **fields):
        """Makes a command or a query that may wait, and returns a `WaitingCall`. Its read runs again after each entry, until it
        has an answer. Raises `Failure` if the call fails at once."""
        found = self._unary(method)
        if found.is_stream:
            raise TypeError(f"{found.short} is a subscription: use `subscribe`")
        call = self._begin(found, fields, found.is_query)
        if call.is_waiting():
            self._waiting_calls.append(call)
        return call

    def open(self, method, /, **fields):
        """Calls a streaming method that is not a subscription, and returns an `OpenStream`. The fields are those of the request. If
        the method streams its requests, leave them out, and use the stream's `send`."""
        found = self.module.method(method)
        if not found.runs_in_steps:
            raise TypeError(f"{found.short} does not run in steps: use `{'subscribe' if found.is_stream else 'start'}`")
        stream = OpenStream(found, functools.partial(self._step, self.caller), lambda: self.index)
        self._streams = [*(other for other in self._streams if not other.has_ended()), stream]
        if fields or not found.streams_requests:
            stream.send(**fields)
        return stream

    def simulate_outage(self, seconds):
        """Lets time pass in which the machine is down, and resumes its service. Waiting calls and streams end with UNAVAILABLE. The
        alarms that have become due fire late, in the next `advance`."""
        for call in (*self._waiting_calls, *(stream for stream in self._streams if not stream.has_ended())):
            call.interrupt(Status("UNAVAILABLE", "the host has stopped"))
        self._waiting_calls = []
        self._streams = []
        self.index += 1
        self.time_us += max(round(seconds * 1_000_000), 1_000)
        self.store.continuity["serving_since_us"] = self.time_us

    def simulate_restore(self, seconds=0):
        """Restores the machine from a backup that has all of its data: an outage of this length, after which the generation is higher."""
        self.simulate_outage(seconds)
        continuity = self.store.continuity
        continuity["generation"] = max(continuity["generation"] + 1, self.time_us // 1_000)

    def _unary(self, name):
        method = self.module.method(name)
        if method.runs_in_steps:
            raise TypeError(f"{method.short} is a stream: use `open`")
        return method

    def _begin(self, method, fields, is_read):
        request = codec.encode(method.request, fields)
        if is_read:
            return WaitingCall(method, functools.partial(self._read, method, request, self.caller))
        wishes = Wishes(self.module, method)
        reply = self._write(lambda: self._call(method.path, request, self.caller, is_read=False, wishes=wishes))
        if wishes.answering_read:
            return WaitingCall(method, functools.partial(self._read, *wishes.answering_read, self.caller))
        return WaitingCall(method, lambda: reply)

    def _read(self, method, request, caller):
        """The encoded reply; None if the read waits."""
        wishes = Wishes(self.module, method)
        with self.store.calling("read", self.time_us, self._entropy(is_read=True)):
            reply = self._call(method.path, request, caller, is_read=True, wishes=wishes)
        return None if wishes.waits else reply

    def _select(self, method, fields, caller):
        selection = self._read(method, codec.encode(method.request, fields), caller)
        if selection is None:
            raise Failure("FAILED_PRECONDITION", f"{method.short} is a subscription, so it cannot wait")
        return codec.decode(codec.Selection if method.is_stream else method.reply, selection)

    def _step(self, caller, step, is_read):
        if not is_read:
            return self._write(lambda: self._call(ON_STREAM, step, caller, is_read=False))
        with self.store.calling("read", self.time_us, self._entropy(is_read=True)):
            return self._call(ON_STREAM, step, caller, is_read=True)

    def subscribe(self, method, /, **fields):
        """Calls a subscription, and returns a `Subscriber`. It begins after the position in the field `after`; without
        one, after the newest entry. Raises `Failure`."""
        index, _, number = (fields.get("after") or str(self.index)).partition(".")
        position = int(index), int(number) if number else math.inf
        found = self._unary(method)
        read_selection = functools.partial(self._select, found, fields, self.caller)
        return Subscriber(found, read_selection, self._emitted, position)

    def events(self):
        """Each `Event` of the writes that have succeeded, in their order."""
        return [Event("%d.%d" % at, topic, payload) for at, kind, topic, payload in self._emitted if kind == "emit"]

    def alarms(self):
        """Each `PendingAlarm`: the earliest first, the parked ones last."""
        return sorted(self.store.alarms.values(), key=lambda alarm: (alarm.due_us is None, alarm.due_us, alarm.name))

    def advance(self, seconds):
        """Lets time pass, and fires the alarms that become due, each in an entry at its time. Alarms fire only here. One that
        fails is tried again after growing pauses and then parked, as on a host; `alarms` shows its failure. So are the handlers
        of results."""
        self.advance_to(self.time_us + round(seconds * 1_000_000))

    def advance_to(self, until_us):
        """Like `advance`, up to a time in microseconds since the Unix epoch."""
        while (due := self._next_due()) and due.due_us <= until_us:
            if isinstance(due, PendingAlarm):
                self._fire(due)
            else:
                self.finish(due, due.outcome)
        self.time_us = max(self.time_us, until_us)

    def next_due_us(self):
        """The time of the next alarm, or of the next attempt of a handler; None if there is none."""
        due = self._next_due()
        return due and due.due_us

    def requests(self):
        """The HTTP calls that have not ended, in their order: each a `PendingRequest`."""
        return [call for call in self.store.calls.values() if isinstance(call, PendingRequest)]

    def writes(self, method=None):
        """The calls of machines that have not ended, in their order: each a `PendingWrite`. With a method, such as `Polls.Vote`,
        only those of it."""
        found = [call for call in self.store.calls.values() if isinstance(call, PendingWrite)]
        return [call for call in found if method is None or call.method == method.path]

    def respond(self, request, response):
        """Ends an HTTP call with an `HttpResponse`, whatever its status. If the handler raises, so does this, and `advance` tries
        it again."""
        self._answer(request, PendingRequest, responded(response))

    def respond_in_part(self, request: PendingRequest, body: bytes | str) -> None:
        """Gives the next part of a response to a handler with `@module.on_part`: whole events or lines. `respond` then gives it the
        rest. If the handler raises, so does this, after the call has ended with ABORTED."""
        self._apply_part(request, body.encode() if isinstance(body, str) else body, request.offset)

    def interrupt(self, request: PendingRequest) -> None:
        """Breaks off the attempt whose parts the handler has had, as a change of the leader does. The call stays pending."""
        self._apply_part(request, b"", 0)

    def _apply_part(self, request: PendingRequest, part: bytes, offset: int) -> None:
        is_waiting = self.store.calls.get(request.id) is request and not request.outcome
        if not is_waiting or not request.callback or calls.PARTS_HEADER not in request.headers:
            raise ValueError(f"call {request.id} does not wait for parts: it has its result, or its handler lacks @module.on_part")
        command = codec.encode(codec.Result, {"id": request.id, **request.callback._asdict(), "part": part, "offset": offset})
        try:
            self._write(lambda: self._run(self.module.apply, ON_RESULT, command))
        except Failure:
            self.finish(request, failed("ABORTED", "the handler has failed on a part of the response", True))
            raise
        request.offset = offset + len(part)

    def reply(self, write, /, **fields):
        """Ends a call of a machine with a reply; otherwise as `respond`."""
        reply = calls.writes[write.method].reply if isinstance(write, PendingWrite) else None
        self._answer(write, PendingWrite, {"reply": reply and codec.encode(reply, fields)})

    def fail(self, call, code="UNAVAILABLE", message="", *, may_have_arrived=False):
        """Ends any call with an error; otherwise as `respond`."""
        self._answer(call, type(call), failed(code, message, may_have_arrived))

    def receive(self, sender, roles, write):
        """For `Network`: applies a `PendingWrite` of another machine, and returns its outcome."""
        caller = Caller(machine=sender, roles=roles)
        try:
            return {"reply": self._write(lambda: self._run(self.module.apply, write.method, write.payload, caller=caller))}
        except Failure as failure:
            return failed(failure.code, failure.message, False)

    def finish(self, call, outcome):
        """For `Network`: applies the result of a call. If its handler fails, the call stays, with its `failure`."""
        try:
            if call.callback:
                fields = {"id": call.id, "failures": call.failures, "offset": call.offset, **call.callback._asdict(), **outcome}
                result = codec.encode(codec.Result, fields)
                self._write(lambda: self._run(self.module.apply, ON_RESULT, result), call.due_us or 0)
            del self.store.calls[call.id]
        except Failure as failure:
            vars(call).update(self._retried(call, failure), outcome=outcome)

    def _answer(self, call, kind, outcome):
        if not isinstance(call, kind):
            raise TypeError("`respond` ends one of `requests()`, and `reply` one of `writes()`")
        if self.store.calls.get(call.id) is not call or call.outcome:
            raise ValueError(f"call {call.id} already has its result, or is another machine's")
        self.finish(call, outcome)
        if call.failure:
            raise call.failure

    def _next_due(self):
        waiting = [due for due in (*self.alarms(), *self.store.calls.values()) if due.due_us is not None]
        return min(waiting, key=lambda due: due.due_us, default=None)

    def _fire(self, alarm):
        del self.store.alarms[alarm.name]
        fields = {"name": alarm.name, "payload": alarm.payload, "at_us": alarm.at_us, "failures": alarm.failures}
        try:
            self._write(lambda: self._run(self.module.apply, ON_ALARM, codec.encode(codec.Alarm, fields)), alarm.due_us)
        except Failure as failure:
            self.store.alarms[alarm.name] = alarm._replace(**self._retried(alarm, failure))

    def _retried(self, due, failure):
        """The new fields of an alarm or a result that has failed."""
        due_us = self.time_us + (_FIRST_PAUSE_US << due.failures) if due.failures + 1 < _ATTEMPTS_MAX else None
        return {"due_us": due_us, "failures": due.failures + 1, "failure": failure}

    def _write(self, run, due_us=0):
        """Runs the next entry, at this time if that is later."""
        self.index += 1
        self.time_us = max(self.time_us + 1_000, due_us)
        return self._enter("write", run)

    def _keep(self, call):
        self.store.last_call += 1
        call.id, call.made_us = self.store.last_call, self.time_us
        if call.callback and (handler := self.module.result_handlers.get(call.handler)):
            call.value = handler.form.decode(call.callback.value)
        if isinstance(call, PendingRequest):
            key = uuid.UUID(bytes=hashlib.shake_128(f"{self.name} {call.id}".encode()).digest(16))
            call.headers.setdefault("idempotency-key", str(key))
        self.store.calls[call.id] = call

    def _entropy(self, is_read=False):
        """As on a host, a read does not have the entropy of the newest write."""
        return (self.index * 0x9E3779B97F4A7C15 + is_read) & (1 << 64) - 1, self.index ^ zlib.crc32(self.name.encode()) << 32

    def _run(self, answer, *arguments, caller=None, is_read=False, wishes=None):
        entropy = self._entropy(is_read)
        wishes = self.store.wishes = wishes or Wishes(self.module, None)
        entry.begin(self.index, self.time_us, entropy, is_read)
        try:
            with variables.resetting_variables(), zones.without_system_zones():
                return answer(self.store, Context(self.index, self.time_us, entropy, caller), *arguments)
        except Failure as failure:
            failure._hand_over(self.store)
            raise
        finally:
            entry.end()
            self.store.wishes = None
            if wishes.refusal:
                raise wishes.refusal

    def _call(self, path, request, caller, is_read, wishes=None):
        answer = self.module.read if is_read else self.module.apply
        encoded = self._run(answer, path, request, caller=caller, is_read=is_read, wishes=wishes)
        most = self.store.limits["reply_bytes"]
        if len(encoded) > most:
            raise Failure("RESOURCE_EXHAUSTED", f"the reply has {len(encoded)} bytes, over the limit reply_bytes of {most}")
        return encoded

    def _enter(self, kind, run):
        """Runs an entry, and keeps its events and calls if it succeeds."""
        with self.store.calling(kind, self.time_us, self._entropy()):
            reply = run()
        self._emitted += [((self.index, number), *emitted) for number, emitted in enumerate(self.store.emitted)]
        for made in self.store.made:
            if isinstance(made, str):
                self.store.cancel_calls(made)
            else:
                self._keep(made)
        for call in self._waiting_calls:
            call.read_again()
        self._waiting_calls = [call for call in self._waiting_calls if call.is_waiting()]
        return reply


def module_of(project):
    """Another module in Python, by its folder, for a `Machine` in a `Network`. That module must have been built. It
    runs on this module's library, so .proto files with the same name must have the same messages."""
    folders = [pathlib.Path(project, part).resolve() for part in (".", ".telegraft/generated")]
    if not folders[1].is_dir():
        raise FileNotFoundError(f"run `telegraft module build` in {folders[0]} first")
    # Both projects have a `module.py`, so each is imported without the other's files.
    own = {path.stem for folder in folders for path in folder.iterdir() if path.suffix == ".py" or path.is_dir()} - {__package__}

    def take_out():
        return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in own}

    hidden, path = take_out(), sys.path
    sys.path = [*map(str, folders), *path, str(folders[0] / ".telegraft/guest/lib/site-packages")]
    try:
        module = importlib.import_module(importlib.import_module("telegraft_description").MAIN).module
        module.check()
        variables.note_sources()
        return module
    finally:
        take_out()
        sys.modules.update(hidden)
        sys.path = path
