"""The requests of HTTP calls, and their responses."""

import json as json_format
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn, TypeVar

from .stacks import Explained

_T = TypeVar("_T")


class WrongArgument(Explained, TypeError):
    """An argument of a call has the wrong type or range."""


class Secret:
    """A header's value that the host fills in; see `secret`."""

    def __init__(self, name: str, prefix: str) -> None:
        self.name, self.prefix = name, prefix

    def __str__(self) -> NoReturn:
        raise WrongArgument('a secret can only be the whole value of a header: write secret(name, "Bearer ") for a prefix')


def secret(name: str, prefix: str = "") -> Secret:
    """The operator's secret of this name, as the value of a header: `{"authorization": secret("payments", "Bearer ")}`."""
    return Secret(name, prefix)


class Retry(NamedTuple):
    """When a request is sent again: after a failed connection, a timeout, or the status 408, 429, 500, 502, 503 or 504. A number
    that is 0 has its default."""

    #: Maximum number of attempts. By default there is none.
    attempts: int = 0
    #: The pause after the first attempt (1 s). It doubles with each further one, up to `pause_max_ms` (5 minutes).
    first_pause_ms: int = 0
    pause_max_ms: int = 0
    #: The time after the write from which no attempt begins (24 hours).
    give_up_after_ms: int = 0
    #: Further statuses that are retried.
    statuses: Sequence[int] = ()


class Header(NamedTuple):
    """A header of a request. If it names a secret, the host appends that to the value."""

    name: str
    value: str
    secret: str | None = None


class HostRequest(NamedTuple):
    """A request as the host takes it: `http-request` in `wit/machine.wit`."""

    method: str
    url: str
    headers: list[Header]
    body: bytes
    timeout_ms: int
    retry: Retry


class HttpMessage:
    """Headers and a body."""

    def __init__(self, headers: Iterable[tuple[str, str]], body: bytes) -> None:
        #: By their names in lowercase. The values of a repeated name are joined by commas.
        self.headers: dict[str, str] = {}
        for name, value in headers:
            before = self.headers.get(name.lower())
            self.headers[name.lower()] = value if before is None else f"{before}, {value}"
        self.body = body

    def text(self) -> str:
        """The body, read as UTF-8."""
        return self.body.decode(errors="replace")

    def json(self) -> Any:
        """The body, read as JSON. Raises ValueError if it is none."""
        return json_format.loads(self.text().removeprefix("\ufeff"))


class HttpResponse(HttpMessage):
    """A server's response, with any status. In tests: `HttpResponse(201, json={"id": "c1"})`."""

    def __init__(
        self,
        status: int = 200,
        headers: Mapping[str, str] | list[tuple[str, str]] | None = None,
        body: bytes | str | None = None,
        json: object = None,
    ) -> None:
        pairs = headers if isinstance(headers, list) else list((headers or {}).items())
        super().__init__(pairs, _content(body, json))
        if json is not None:
            self.headers.setdefault("content-type", "application/json")
        self.status = status
        #: Whether the status is 200 to 299.
        self.ok = 200 <= status < 300
        #: Whether an earlier attempt may have arrived. Then a failure here does not mean that the request has had no effect.
        self.repeated = "telegraft-repeated" in self.headers


def checked(what: str, value: object, kind: type[_T]) -> _T:
    """The value. The bindings would trap without a message if it had another type, or were a text without UTF-8."""
    if not isinstance(value, kind):
        raise WrongArgument(f"{what} is a {type(value).__name__}: want {kind.__name__}")
    if kind is str:
        str(value).encode()
    return value


def _whole(what: str, value: int, bits: int = 32) -> int:
    if not 0 <= checked(what, value, int) < 1 << bits:
        raise WrongArgument(f"{what} must be from 0 to {(1 << bits) - 1}")
    return int(value)


def _content(body: bytes | str | None, json: object) -> bytes:
    if json is None:
        return body.encode() if isinstance(body, str) else checked("the body", b"" if body is None else body, bytes)
    if body is not None:
        raise WrongArgument("give either `body` or `json`")
    return json_format.dumps(json, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()


def _header(name: str, value: str | Secret) -> Header:
    checked("a header's name", name, str)
    if isinstance(value, Secret):
        return Header(name, checked("a secret's prefix", value.prefix, str), checked("a secret's name", value.name, str))
    return Header(name, checked("a header's value", value, str))


def host_request(
    url: str,
    method: str | None,
    headers: Mapping[str, str | Secret] | None,
    body: bytes | str | None,
    json: object,
    timeout_ms: int,
    retry: Retry | None,
) -> HostRequest:
    """Checks the arguments of `Store.http`."""
    listed = [_header(name, value) for name, value in (headers or {}).items()]
    if json is not None and "content-type" not in [header.name.lower() for header in listed]:
        listed.append(Header("content-type", "application/json"))
    if method is None:
        method = "GET" if body is None and json is None else "POST"
    if retry is not None:
        retry = Retry(
            _whole("attempts", checked("retry", retry, Retry).attempts),
            _whole("first_pause_ms", retry.first_pause_ms),
            _whole("pause_max_ms", retry.pause_max_ms),
            _whole("give_up_after_ms", retry.give_up_after_ms, 64),
            [_whole("a status", status, 16) for status in retry.statuses],
        )
    method, url = checked("the method", method, str), checked("the URL", url, str)
    return HostRequest(method, url, listed, _content(body, json), _whole("timeout_ms", timeout_ms), retry or Retry())
