"""The host's rules for `telegraft.replies`, for native tests. A host records each use as a wish, and ends a call that breaks a rule."""

from typing import Any, NamedTuple

from . import Failure, codec
from .replies import Detail

_REQUEST_BYTES_MAX = 2 << 10
_DETAILS_MAX = 16
_DETAILS_BYTES_MAX = 2 << 10

_ERROR_INFO = "google.rpc.ErrorInfo"
_HOST_DOMAIN = "telegraft"


class AnsweringRead(NamedTuple):
    """The read that answers a call."""

    method: codec.Method
    request: bytes


class Wishes:
    """What one call of the module has asked for. `method` is the client's unary method or subscription; None in any other call."""

    def __init__(self, module: Any, method: codec.Method | None) -> None:
        self._module = module
        self._method = method
        self.waits = False
        self.answering_read: AnsweringRead | None = None
        #: The failure with which a host ends the call, whatever the module does next.
        self.refusal: Failure | None = None

    def wait(self) -> None:
        if self._method and self._method.is_query:
            self.waits = True
        else:
            self._refuse("only a read can wait: a write uses answer_with, and a stream polls")

    def answer_with(self, path: str, request: bytes) -> None:
        read = self._module.method(path)
        if not self._method or self._method.is_query:
            self._refuse("only a client's unary write can answer with a read")
        elif not read.is_query or read.streams_requests or read.streams_replies:
            self._refuse(f"{read.short} cannot answer a write, because it is not a unary read")
        elif read.reply is not self._method.reply:
            self._refuse(f"{read.short} cannot answer {self._method.short}, because it has another type of reply")
        elif len(request) > _REQUEST_BYTES_MAX:
            self._refuse(f"the request for {read.short} has {len(request)} bytes, over the maximum of {_REQUEST_BYTES_MAX}")
        else:
            self.answering_read = AnsweringRead(read, request)

    def set_status(self, _code: int, details: list[Detail]) -> None:
        size = sum(len(detail.type_url.encode()) + len(detail.value) for detail in details)
        if len(details) > _DETAILS_MAX or size > _DETAILS_BYTES_MAX:
            self._refuse(f"a status has at most {_DETAILS_MAX} details, with {_DETAILS_BYTES_MAX} bytes in all")
        elif any(map(_imitates_host, details)):
            self._refuse(f'an ErrorInfo among the details must be well-formed, and must not have the domain "{_HOST_DOMAIN}"')

    def _refuse(self, reason: str) -> None:
        self.refusal = self.refusal or Failure("ABORTED", reason)


def _imitates_host(detail: Detail) -> bool:
    """A malformed ErrorInfo counts too, because a client's decoder may be more lenient."""
    if not detail.type_url.endswith(_ERROR_INFO):
        return False
    try:
        return bool(codec.decode(codec.ErrorInfo, detail.value).domain == _HOST_DOMAIN)
    except codec.Malformed:
        return True
