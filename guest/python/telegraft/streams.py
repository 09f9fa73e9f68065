"""Runs the steps of a stream. proto/telegraft/v1/streams.proto of Telegraft describes them.

The cursor that the host keeps is empty, or it has two parts: a byte that is 1 while the stream polls and otherwise 0, and then the
author's value as `values` stores it, if there is one. A later version of the module may get it, so this format must stay.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from . import codec, values
from .http import WrongArgument

Cursor = TypeVar("Cursor")

#: The kinds of steps, by their numbers in `telegraft.v1.StreamStep`.
MESSAGE, END, POLL = range(3)

_POLLING, _NOT_POLLING = b"\x01", b"\x00"


class Responder:
    """A stream, as its functions get it for one step. If the function raises, nothing that it has done here takes effect."""

    def __init__(self, method: codec.Method, host_cursor: bytes, can_poll: bool) -> None:
        self._method = method
        self._can_poll = can_poll
        # An earlier version of the module may have begun to poll.
        self._polls = can_poll and host_cursor.startswith(_POLLING)
        self._cursor = host_cursor[1:]
        self._messages: list[bytes] = []
        self._finishes = False

    def send(self, message: Any) -> None:
        """Sends a message to the client: a dict of its fields, or a message. If the method does not stream its replies, this ends
        the stream."""
        self._messages.append(codec.encode(self._method.reply, message))

    def cursor(self, kind: type[Cursor]) -> Cursor:
        """The value of the last `set_cursor`, which must have this type. Before the first, it is `kind()`: 0 for `int`."""
        if not self._cursor:
            return kind()
        try:
            value: Cursor = values.form_of(kind).decode(self._cursor)
        except (TypeError, ValueError) as error:
            raise values.WrongValue(f"the cursor of {self._method.short} has another type than {kind}") from error
        return value

    def set_cursor(self, value: object) -> None:
        """Keeps a value of up to 64 KiB for the following steps: a plain value, a dataclass, a NamedTuple or a message."""
        try:
            self._cursor = values.form_of(type(value)).encode(value)
        except TypeError as error:
            advice = "use a plain value, a message, or a dataclass with annotations"
            raise values.WrongValue(f"the cursor of {self._method.short} cannot be stored: {advice}") from error

    def poll(self) -> None:
        """Has the stream's function with `@module.on_poll` run after this step, and again whenever the cursor or the data that it
        has read changes. This lasts until `stop_polling`."""
        if not self._can_poll:
            raise WrongArgument(f"{self._method.short} has no function for polls: mark one with @module.on_poll")
        self._polls = True

    def stop_polling(self) -> None:
        """Undoes `poll`. A stream ends when it does not poll and its client has no further message."""
        self._polls = False

    def finish(self) -> None:
        """Ends the stream after the messages of this step."""
        self._finishes = True

    def _encoded_result(self) -> bytes:
        cursor = (_POLLING if self._polls else _NOT_POLLING) + self._cursor
        fields = {"messages": self._messages, "cursor": cursor, "polls": self._polls, "finishes": self._finishes}
        return codec.encode(codec.StreamStepResult, fields)


class StreamFunctions:
    """The author's functions for a method that runs in steps."""

    def __init__(self, method: codec.Method) -> None:
        self.method = method
        self.by_kind: dict[int, Callable[..., object]] = {}

    def add(self, kind: int, function: Callable[..., object]) -> None:
        """Sets the function for one kind of step. Raises LookupError if there are no such steps, or it is the second."""
        if kind == END and not self.method.streams_requests:
            raise LookupError(f"{function.__name__} would never run, because {self.method.short} does not stream its requests")
        if kind in self.by_kind:
            raise LookupError(f"{self.method.short} has two functions: {function.__name__} is the second")
        self.by_kind[kind] = function

    def is_query(self, kind: int) -> bool:
        """Whether such a step is a read."""
        return kind == POLL or bool(self.method.is_query)

    def run(self, store: object, context: object, step: Any, requests: list[Any]) -> bytes:
        """Runs a `StreamStep`, and returns its encoded result. `requests` has the client's message, if the step has one."""
        stream = Responder(self.method, step.cursor, can_poll=POLL in self.by_kind)
        function = self.by_kind.get(step.kind)
        if function and function(store, context, stream, *requests) is not None:
            raise WrongArgument(f"{function.__name__} is a function of a stream, so it must not return or yield: use stream.send")
        return stream._encoded_result()
