"""The store of native tests. A host's own store runs its statements, and checks its events, alarms and calls."""

import collections
import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from . import Failure, Store, StoreError
from .calls import NAME_HEADER, HostCallback
from .connection import Connection, ConnectionSettings
from .http import HostRequest
from .pending import Pending, PendingRequest, PendingWrite, failed
from .process import Database
from .wishes import Wishes

#: An alarm that has not fired, or only with failures. `due_us` is the time of the next attempt, or None if it is parked.
#: `failure` is the `Failure` of the last attempt.
PendingAlarm = collections.namedtuple("PendingAlarm", "name payload at_us due_us failures failure")


class MemoryStore(Store):
    """A temporary database, with a host's SQL, refusals and limits."""

    def __init__(self) -> None:
        self._database = Database()
        #: Change one if your machines do not have the default.
        self.limits = dict(self._database.limits)
        self.alarms: dict[str, PendingAlarm] = {}
        #: Each `PendingRequest` and `PendingWrite` by its number, and the last number.
        self.calls: dict[int, Pending] = {}
        self.last_call = 0
        self.settings: dict[str, str | None] = {}
        #: What the current entry has emitted: "emit", a topic and a payload; or "follow" or "unfollow", and two topics.
        self.emitted: list[tuple[str, str, bytes | str]] = []
        #: The calls of the current entry, and in their order the names that it has canceled.
        self.made: list[Pending | str] = []
        #: What the running call has asked of `telegraft.replies`; None outside of calls.
        self.wishes: Wishes | None = None
        #: What `telegraft.continuity` returns, by the names of its functions.
        self.continuity = {"serving_since_us": 0, "generation": 0}
        self._time_us = 0
        self._connection_settings = ConnectionSettings()
        # Whether the module runs. A test's own statements have higher limits, and may use what is denied to modules.
        self._is_in_module = False
        self._is_in_read = False

    @property
    def connection(self) -> Connection:
        """Deprecated: use `rows` and `execute`."""
        return Connection(self, self._connection_settings)

    def _ask(self, name: str, *arguments: object) -> list[Any]:
        for limit, value in self.limits.items() - self._database.limits.items():
            self._database.ask("limit", limit, int(min(value, 1 << 62)))
            self._database.limits[limit] = value
        return self._database.ask(name, *arguments)

    def _run(self, name: str, sql: str, params: Sequence[object]) -> list[Any]:
        try:
            return self._ask(name, sql, *params)
        except Failure as failure:
            # As on a host, the module gets this error, and its call then ends with the failure.
            raise StoreError("denied", failure.message) from None
        except StoreError as error:
            if error.kind != "denied" or self._is_in_module:
                raise
        result = self._ask("inspect", sql, *params)
        return result if name == "query" else [0]

    def execute(self, sql: str, *params: object) -> int:
        return int(self._run("execute", sql, params)[0])

    def rows(self, sql: str, *params: object) -> tuple[list[str], list[tuple[Any, ...]]]:
        width, *values = self._run("query", sql, params)
        return values[:width], list(zip(*[iter(values[width:])] * width, strict=True))

    def last_rowid(self) -> int:
        """For `connection`. A module has no such method, and uses RETURNING."""
        return int(self._ask("last-rowid")[0])

    def emit(self, topic: str, payload: bytes = b"") -> None:
        self._ask("emit", topic, payload)
        self.emitted.append(("emit", topic, payload))

    def follow(self, topic: str, other: str) -> None:
        self._ask("follow", topic, other)
        self.emitted.append(("follow", topic, other))

    def unfollow(self, topic: str, other: str) -> None:
        self._ask("follow", topic, other)
        self.emitted.append(("unfollow", topic, other))

    def set_alarm(self, name: str, at_us: int, payload: bytes = b"") -> None:
        self._ask("set-alarm", name, payload)
        # As on a host, an alarm for a past time is due at the time of its entry.
        self.alarms[name] = PendingAlarm(name, payload, at_us, max(at_us, self._time_us), 0, None)

    def cancel_alarm(self, name: str) -> None:
        self._ask("set-alarm", name, b"")
        self.alarms.pop(name, None)

    def setting(self, name: str) -> str | None:
        return self.settings.get(name)

    def upload(self, name: str, content_type: str, content: bytes, uploader: str) -> str:
        """For `Machine.upload`."""
        return str(self._ask("upload", name, content_type, content, uploader)[0])

    def use_file(self, function: str, file_id: str, *more: bool) -> list[Any]:
        return self._ask(f"{function}-file", file_id, *more)

    def use_replies(self, function: str, *arguments: Any) -> None:
        if self.wishes is None:
            raise RuntimeError("telegraft.replies works only in a call that a `Machine` makes")
        getattr(self.wishes, function)(*arguments)

    def use_continuity(self, function: str) -> int:
        return self.continuity[function]

    def use_tokens(self) -> str | None:
        if self._is_in_read:
            return None
        _, rows = self.rows("SELECT lower(hex(randomblob(16)))")
        return str(rows[0][0])

    def use_cancellation(self, name: str) -> None:
        self._ask("set-alarm", name, b"")
        self.made.append(name)

    def cancel_calls(self, name: str) -> None:
        """For `Machine`. As on a host, the handlers of canceled calls are due at once, in entries of their own."""
        for call in list(self.calls.values()):
            if call.outcome or not isinstance(call, PendingRequest) or call.headers.get(NAME_HEADER) != name:
                continue
            if call.callback:
                call.outcome = failed("CANCELLED", "the module has canceled the call", True)
                call.due_us = self._time_us
            else:
                del self.calls[call.id]

    def send_request(self, request: HostRequest, callback: HostCallback | None) -> None:
        headers = [part for header in request.headers for part in header]
        self._ask("http", *(callback or (None, b"")), request.method, request.url, request.body, request.timeout_ms, *headers)
        self.made.append(PendingRequest(request, callback))

    def send_write(self, machine: str, path: str, request: bytes, callback: HostCallback | None) -> None:
        self._ask("write", *(callback or (None, b"")), machine, path, request)
        self.made.append(PendingWrite(machine, path, request, callback))

    @contextlib.contextmanager
    def calling(self, kind: str, time_us: int, entropy: tuple[int, int]) -> Iterator[None]:
        """For `Machine`: a "write", a "migration" or a "read", which is undone if it raises. Raises the `Failure` with which a host
        would end it, even if the module catches that."""
        self._ask("stamp", *(number - (number >> 63 << 64) for number in (time_us, *entropy)))
        self._ask("begin", kind)
        if kind != "read":
            self.emitted, self.made, self._time_us = [], [], time_us
        was_in_module, self._is_in_module = self._is_in_module, True
        self._is_in_read = kind == "read"
        alarms, has_succeeded = dict(self.alarms), False
        ignored: tuple[type[Exception], ...] = ()
        try:
            yield
            has_succeeded = True
        except KeyboardInterrupt:
            # The child process may be gone, and an error about that would let the tests go on.
            ignored = (RuntimeError, Failure)
            raise
        finally:
            self._is_in_read = False
            changed, self.alarms, self._is_in_module = self.alarms, alarms, was_in_module
            with contextlib.suppress(*ignored):
                self._ask("end", has_succeeded)
        self.alarms = changed
