"""The calls that a native test keeps open: those that wait, and streams. Each plays the host that has the client's connection."""

from collections.abc import Callable
from typing import Any

from . import Failure, codec, streams

# Maximum number of polls in one `receive`. It ends a stream whose cursor never settles.
_POLLS_MAX = 10_000

_CURSOR_BYTES_MAX = 64 << 10


class StillWaiting(AssertionError):
    """A test has asked for the answer of a call that waits. It is not a `Failure`, so no test mistakes it for the module's."""


class WaitingCall:
    """A unary call that may wait; see `Machine.start`."""

    def __init__(self, method: codec.Method, read: Callable[[], bytes | None]) -> None:
        """`read` returns the encoded reply, or None while the call waits."""
        self._method = method
        self._read = read
        self._reply = read()
        self._failure: Failure | None = None

    def is_waiting(self) -> bool:
        """Whether the call has neither a reply nor a failure yet."""
        return self._reply is None and self._failure is None

    def result(self) -> Any:
        """The reply. Raises the call's `Failure`, or `StillWaiting`."""
        if self._failure:
            raise self._failure
        if self._reply is None:
            raise StillWaiting(f"{self._method.short} waits: use `machine.start`, and ask for its `result()` after another write")
        return codec.decode(self._method.reply, self._reply)

    def read_again(self) -> None:
        """For `Machine`, after an entry."""
        try:
            self._reply = self._read()
        except Failure as failure:
            self._failure = failure

    def interrupt(self, failure: Failure) -> None:
        """For `Machine`: the host has stopped."""
        self._failure = failure


class OpenStream:
    """The client's end of a method that runs in steps; see `Machine.open`."""

    def __init__(self, method: codec.Method, run_step: Callable[[bytes, bool], bytes], applied_index: Callable[[], int]) -> None:
        """`run_step` takes an encoded `StreamStep` and whether it is a read, and returns the encoded result."""
        self._method = method
        self._run_step = run_step
        self._applied_index = applied_index
        self._cursor = b""
        self._polls = False
        self._takes_requests = True
        self._has_ended = False
        self._failure: Failure | None = None
        self._unread: list[bytes] = []
        # The index and the cursor with which the last poll ran, and its result.
        self._polled_index = 0
        self._polled_cursor: bytes | None = None
        self._polled_result = b""

    def send(self, /, **fields: Any) -> None:
        """Sends a request, and runs its step. If the step fails, `receive` raises the `Failure`."""
        request = codec.encode(self._method.request, fields)
        self._take_from_client(streams.MESSAGE, request, is_last=not self._method.streams_requests)

    def end(self) -> None:
        """Says that the client has sent its last request."""
        self._take_from_client(streams.END, b"", is_last=True)

    def receive(self) -> list[Any]:
        """Polls until there is nothing new, and returns the messages that the client has not had yet. If the stream has failed,
        and no message from before that is left, raises the `Failure`."""
        for _ in range(_POLLS_MAX):
            if not self._poll():
                break
        else:
            raise RuntimeError(f"{self._method.short} is still busy after {_POLLS_MAX} polls: does each change the cursor?")
        if self._failure and not self._unread:
            raise self._failure
        messages = [codec.decode(self._method.reply, message) for message in self._unread]
        self._unread = []
        return messages

    def has_ended(self) -> bool:
        """Whether the stream has finished or failed. A poll that would end it runs only in `receive`."""
        return self._has_ended

    def interrupt(self, failure: Failure) -> None:
        """For `Machine`: the host has stopped."""
        self._failure = failure
        self._has_ended = True

    def _take_from_client(self, kind: int, message: bytes, is_last: bool) -> None:
        if not self._takes_requests:
            raise ValueError(f"the client of {self._method.short} has already sent its last request")
        if self._has_ended:
            raise self._failure or ValueError(f"the module has finished the stream of {self._method.short}")
        self._takes_requests = not is_last
        self._step(kind, message)
        # As on a host, one poll comes between two messages.
        self._polled_index = 0
        self._poll()

    def _poll(self) -> bool:
        """Runs a poll if its data or its cursor may have changed. Returns whether it has run."""
        is_current = self._polled_index == self._applied_index() and self._polled_cursor == self._cursor
        if self._has_ended or not self._polls or is_current:
            return False
        self._polled_index = self._applied_index()
        self._step(streams.POLL, b"")
        return True

    def _step(self, kind: int, message: bytes) -> None:
        step = {"method": self._method.path, "kind": kind, "message": message, "cursor": self._cursor}
        try:
            result = self._run_step(codec.encode(codec.StreamStep, step), kind == streams.POLL or self._method.is_query)
            if kind == streams.POLL:
                if self._polled_cursor == self._cursor and self._polled_result == result:
                    return
                self._polled_cursor = self._cursor
                self._polled_result = result
            self._take_result(codec.decode(codec.StreamStepResult, result))
        except Failure as failure:
            self.interrupt(failure)

    def _take_result(self, result: Any) -> None:
        if len(result.cursor) > _CURSOR_BYTES_MAX:
            raise Failure("INTERNAL", f"the cursor has {len(result.cursor)} bytes, over the maximum of {_CURSOR_BYTES_MAX}")
        self._cursor = result.cursor
        self._polls = result.polls
        self._has_ended = result.finishes or not (self._polls or self._takes_requests)
        if not self._method.streams_replies and (result.messages or self._has_ended):
            if len(result.messages) != 1:
                raise Failure("INTERNAL", f"{self._method.short} must send exactly one message, not {len(result.messages)}")
            self._has_ended = True
        self._unread += result.messages
