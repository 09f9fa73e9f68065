"""The writes of other machines, the results of calls, and the handlers that get them."""

import functools
import typing
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

from . import codec, stacks, values
from .http import HttpResponse, WrongArgument, checked
from .server_events import ServerEvent, parse_events

Request = TypeVar("Request")
Reply = TypeVar("Reply")
Value = TypeVar("Value")
Result = TypeVar("Result")

#: The codes of gRPC, by their numbers.
STATUS_CODES = tuple(
    """
    OK CANCELLED UNKNOWN INVALID_ARGUMENT DEADLINE_EXCEEDED NOT_FOUND ALREADY_EXISTS PERMISSION_DENIED RESOURCE_EXHAUSTED
    FAILED_PRECONDITION ABORTED OUT_OF_RANGE UNIMPLEMENTED INTERNAL UNAVAILABLE DATA_LOSS UNAUTHENTICATED
    """.split()  # noqa: SIM905
)


class CallError(NamedTuple):
    """Why a call has no response or reply."""

    #: The code of the other machine's rejection, or the host's, such as "NOT_FOUND".
    code: str
    message: str
    #: Whether the request may have arrived, or the write may have been applied. If not, it never will.
    may_have_arrived: bool


class _Ended:
    def __init__(self, result: Any) -> None:
        #: The call's number in its machine.
        self.id: int = result.id
        #: How often the handler has failed before with this result.
        self.failures: int = result.failures
        self.error: CallError | None = None
        if result.HasField("failure"):
            failure = result.failure
            code = STATUS_CODES[failure.code] if failure.code < len(STATUS_CODES) else "UNKNOWN"
            self.error = CallError(code, failure.message, failure.may_have_arrived)


class HttpResult(_Ended):
    """How an HTTP call has ended: with a `response` of any status, or with an `error`. The other one is None."""

    def __init__(self, result: Any) -> None:
        super().__init__(result)
        self.response: HttpResponse | None = None
        if not self.error:
            if not result.HasField("response"):
                raise WrongArgument(f"{result.handler} takes HTTP responses, but its call was one of a machine")
            headers = [(header.name, header.value) for header in result.response.headers]
            self.response = HttpResponse(result.response.status, headers, result.response.body)


#: The header by which a request asks the host for parts. It is not sent.
PARTS_HEADER = "telegraft-parts"
#: The header by which a request tells the host its name. It is not sent either.
NAME_HEADER = "telegraft-call-name"


class HttpPart:
    """What a handler with `@module.on_part` gets: the next piece of a response, or the end of its call."""

    def __init__(self, result: Any) -> None:
        #: Set in the last part: how the call has ended. The body of its response is only what no earlier part has had.
        self.result: HttpResult | None = None if result.HasField("part") else HttpResult(result)
        #: Whether all earlier parts are void, because their attempt has ended. Discard what they have brought.
        self.is_first: bool = result.offset == 0 and not result.HasField("failure")
        #: Whole server-sent events, or whole lines of any other format. Empty unless the response is a success.
        self.body: bytes = result.part
        if self.result and self.result.response and self.result.response.ok:
            self.body = self.result.response.body

    def text(self) -> str:
        """The body, read as UTF-8."""
        return self.body.decode(errors="replace")

    def events(self) -> list[ServerEvent]:
        """The server-sent events in the body. Comments are left out, and so is an event that the server has not finished."""
        return parse_events(self.text())


class CallResult(_Ended, Generic[Reply]):
    """How a call of a machine has ended: with its `reply`, or with an `error`. The other one is None."""

    def __init__(self, result: Any, reply_class: Any) -> None:
        super().__init__(result)
        self.reply: Reply | None = None
        if not self.error:
            if not result.HasField("reply"):
                raise WrongArgument(f"{result.handler} takes replies of a machine, but its call was one of an HTTP server")
            self.reply = codec.decode(reply_class, result.reply)


class Write(Generic[Request, Reply]):
    """A method that other machines can call. The build makes one for each write in the .proto files: `from telegraft_services
    import Polls`, and then `Polls.Vote`."""

    def __init__(self, path: str, request: Any, reply: Any) -> None:
        #: The full name: "poll.v1.Polls/Vote".
        self.path = path
        #: The classes of its messages.
        self.request, self.reply = request, reply
        writes[path] = self

    def call(self, store: Any, machine: str, request: Request, *, then: "Callback[CallResult[Reply]] | None" = None) -> None:
        """Has a machine apply this write once the running one has succeeded: exactly once, and after this machine's earlier calls
        of it. The request is a dict of its fields, or a message. `then` asks for the result: `awarded.with_value(order)`."""
        callback = host_callback(then, self)
        store.send_write(checked("the machine", machine, str), self.path, codec.encode(self.request, request), callback)


#: The writes that have been imported, by their full names.
writes: dict[str, Write[Any, Any]] = {}

#: The request that `Store.end_logins` makes, which hosts answer themselves.
END_LOGINS_URL = "https://sign-in.telegraft.invalid/end"

#: The call that `Store.drop_machine` makes. Its handlers have `@module.on_reply(DROP_MACHINE)`.
DROP_MACHINE: Write[Any, Any] = Write("telegraft.v1.Machines/Drop", codec.Empty, codec.Empty)


class Callback(Generic[Result]):
    """Asks for the result of a call; see `Handler.with_value`."""

    def __init__(self, handler: "Handler[Any, Result]", value: bytes) -> None:
        self.handler, self.value = handler, value


class Handler(Generic[Value, Result]):
    """A function that gets the results of calls, as `@module.on_response`, `on_part` and `on_reply` return it."""

    def __init__(
        self, function: Callable[[Any, Any, Value, Result], object], name: str, write: Write[Any, Any] | None, takes_parts: bool = False
    ) -> None:
        self.function = function
        #: Pending calls find the function by this name, also in a later version of the module.
        self.name = name
        #: The method whose replies it takes; None if it takes HTTP responses.
        self.write = write
        self.takes_parts = takes_parts
        code = stacks.code_of(function)
        if not code or code.co_argcount < 4:
            raise TypeError(f"the handler {name} must be a function of the store, the context, the value and the result")
        self._parameter = code.co_varnames[2]

    def with_value(self, value: Value) -> Callback[Result]:
        """What a call takes as `then`. The handler gets this value with the result. It can have up to 64 KiB."""
        try:
            return Callback(self, self.form.encode(value))
        except values.WrongValue as error:
            raise values.WrongValue(f"the value for {self.name} is wrong: {error}") from None

    @functools.cached_property
    def form(self) -> values.Form:
        """How its values are stored. The annotation may name a class that is defined after the function."""
        try:
            return values.form_of(typing.get_type_hints(self.function).get(self._parameter, Any))
        except (TypeError, NameError) as error:
            raise TypeError(f"the parameter {self._parameter} of the handler {self.name}: {error}") from None

    def run(self, store: Any, context: Any, result: Any) -> None:
        """Calls the function with a `telegraft.v1.CallResult`."""
        try:
            value = self.form.decode(result.value)
        except (TypeError, ValueError) as error:
            raise values.WrongValue(f"{self.name} does not take the value that its call has stored") from error
        ended: Any
        if self.write:
            ended = CallResult(result, self.write.reply)
        elif self.takes_parts:
            ended = HttpPart(result)
        else:
            ended = HttpResult(result)
        self.function(store, context, value, ended)


class HostCallback(NamedTuple):
    """A callback as the host takes it."""

    handler: str
    value: bytes


def host_callback(then: Callback[Any] | None, write: Write[Any, Any] | None) -> HostCallback | None:
    """Checks that a callback fits a call of this method, or else an HTTP call."""
    if then is None:
        return None
    if not isinstance(then, Callback):
        advice = "`handler.with_value(value)`, of a function with @module.on_response or @module.on_reply"
        raise WrongArgument(f"`then` is a {type(then).__name__}: want {advice}")
    own = then.handler.write
    if (own and own.reply) is not (write and write.reply):
        takes, gives = (f"the reply of {method.path}" if method else "an HTTP response" for method in (own, write))
        raise WrongArgument(f"the handler {then.handler.name} takes {takes}, but this call has {gives}")
    return HostCallback(then.handler.name, then.value)
