"""The calls of a machine in tests, from the write that makes one to the write that takes its result."""

from typing import Any

from . import calls, codec
from .http import HostRequest, HttpMessage, HttpResponse

#: The field of a `telegraft.v1.CallResult` that has its outcome.
Outcome = dict[str, Any]


class Pending:
    """A call that has not ended."""

    def __init__(self, callback: calls.HostCallback | None) -> None:
        self.callback = callback
        #: The handler's name, and the value for it.
        self.handler = callback.handler if callback else None
        self.value: Any = None
        #: The call's number in its machine, and the time of its write.
        self.id = self.made_us = 0
        #: The result, if its handler has failed: how often, and with which `Failure` at the last attempt. `due_us` is the time of
        #: the next attempt, or None if the result is parked.
        self.outcome: Outcome | None = None
        self.failures = 0
        self.failure: Exception | None = None
        self.due_us: int | None = None
        #: How many bytes of the response the handler has had in parts.
        self.offset = 0


class PendingRequest(Pending, HttpMessage):
    """An HTTP call as a server gets it, with its `idempotency-key`. A secret appears as its name in angle brackets."""

    def __init__(self, request: HostRequest, callback: calls.HostCallback | None) -> None:
        headers = [(name, value if secret is None else f"{value}<{secret}>") for name, value, secret in request.headers]
        Pending.__init__(self, callback)
        HttpMessage.__init__(self, headers, request.body)
        self.method, self.url, self.timeout_ms, self.retry = request.method, request.url, request.timeout_ms, request.retry


class PendingWrite(Pending):
    """A call of a machine. `method` is the full name."""

    def __init__(self, machine: str, method: str, payload: bytes, callback: calls.HostCallback | None) -> None:
        super().__init__(callback)
        self.machine, self.method, self.payload = machine, method, payload

    @property
    def request(self) -> Any:
        """The request, as a message."""
        return codec.decode(calls.writes[self.method].request, self.payload)


def responded(response: HttpResponse) -> Outcome:
    if not isinstance(response, HttpResponse):
        raise TypeError(f"a response is a {type(response).__name__}: want HttpResponse")
    headers = [{"name": name, "value": value} for name, value in response.headers.items()]
    return {"response": {"status": response.status, "headers": headers, "body": response.body}}


def failed(code: str, message: str, may_have_arrived: bool) -> Outcome:
    if code not in calls.STATUS_CODES[1:]:
        raise ValueError(f"{code!r} is not the code of an error; use one of {', '.join(calls.STATUS_CODES[1:])}")
    return {"failure": {"code": calls.STATUS_CODES.index(code), "message": message, "may_have_arrived": may_have_arrived}}
