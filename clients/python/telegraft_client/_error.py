"""Why a call failed, whether a write was applied, and whether a retry may succeed."""

import dataclasses
import enum
from typing import Any, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message
from grpc import StatusCode as Code

from . import _wire as wire

_CODES = {code.value[0]: code for code in Code}
_OF_TRANSPORTS = {Code.ABORTED, Code.CANCELLED, Code.DEADLINE_EXCEEDED, Code.INTERNAL, Code.UNAVAILABLE, Code.UNKNOWN}
# The reasons with which a machine refuses a call. The code may then be the module's choice.
_REJECTIONS = ("REJECTED", "CHECK_FAILED")

Detail = TypeVar("Detail", bound=Message)


class Applied(enum.Enum):
    """Whether a failed write has taken effect."""

    NO = "no"
    """It has not, and it will not. Reads always have this value."""
    UNKNOWN = "unknown"
    """It may have, or it still may, at most once. Calling the method again is a new write."""
    YES = "yes"
    """It has. Its reply is lost, or the read with which it answers has failed."""


@dataclasses.dataclass(eq=False)
class Error(Exception):
    """A call that has failed, after all retries."""

    code: Code
    """The gRPC code; the module's own if it has rejected the call."""
    message: str
    """What happened, for people."""
    applied: Applied
    """Whether any attempt of the write has taken effect."""
    reason: str = ""
    """The host's reason, such as `REJECTED` or `NO_LEADER`. Empty if the error is not a host's answer."""
    metadata: dict[str, str] = dataclasses.field(default_factory=dict)
    """What else the host said, such as `cause` and `limit`."""
    retry_delay: float | None = None
    """How long the host asks the client to wait, in seconds."""
    details: list[tuple[str, bytes]] = dataclasses.field(default_factory=list)
    """The details that the module has added to its failure: each one's type URL and bytes. `detail` decodes one."""

    def detail(self, message: type[Detail]) -> Detail | None:
        """Decodes the module's first detail of this type. None if there is no such detail, or if it is malformed."""
        for type_url, value in self.details:
            if type_url.rpartition("/")[2] == message.DESCRIPTOR.full_name:
                try:
                    return message.FromString(value)
                except DecodeError:
                    return None
        return None

    def __str__(self) -> str:
        applied = {Applied.UNKNOWN: " (the write may have been applied)", Applied.YES: " (the write was applied)"}
        return f"{self.code.name}: {self.message}{applied.get(self.applied, '')}"

    def __reduce__(self):
        return Error, dataclasses.astuple(self)


class SlowReplyError(Error):
    """The deadline has passed while the reply was arriving."""


def of_status(code: Code, message: str, details: bytes) -> Error:
    """`details` is an encoded google.rpc.Status."""
    error = Error(code, message, Applied.UNKNOWN)
    try:
        for detail in wire.Status.FromString(details).details:
            # All details after the host's ErrorInfo are the module's, even a RetryInfo or another ErrorInfo.
            if error.reason in _REJECTIONS:
                error.details.append((detail.type_url, detail.value))
            elif detail.type_url.endswith("/google.rpc.RetryInfo"):
                delay = wire.RetryInfo.FromString(detail.value).retry_delay
                error.retry_delay = max(0.0, delay.seconds + delay.nanos / 1e9)
            elif detail.type_url.endswith("/google.rpc.ErrorInfo"):
                info = wire.ErrorInfo.FromString(detail.value)
                if info.domain == "telegraft":
                    error.reason, error.metadata = info.reason, {pair.key: pair.value for pair in info.metadata}
    except DecodeError:
        pass
    error.applied = {"no": Applied.NO, "yes": Applied.YES}.get(error.metadata.get("applied", ""), Applied.UNKNOWN)
    return error


def of_failure(failure: Any) -> Error:
    """`failure` is a CallFailure."""
    return of_status(_CODES.get(failure.code, Code.UNKNOWN), failure.message, failure.details)


def of_rpc(failed: grpc.RpcError) -> Error:
    details = dict(failed.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
    return of_status(failed.code(), failed.details() or "", details)


def is_answer(error: Error) -> bool:
    """Whether the address has answered. A proxy's report that it reaches no host does not count."""
    return bool(error.reason) or not is_transient(error)


def is_transient(error: Error) -> bool:
    """Whether another attempt may have another result."""
    match error.reason:
        case reason if reason in _REJECTIONS:
            return False
        case "DEADLINE" | "OVERLOADED" | "READ_FAILED" | "STOPPING" | "SUBSCRIBER_TOO_SLOW":
            return True
        case "WRITE_EXPIRED":
            return error.applied is Applied.NO
        case _ if error.retry_delay is not None:
            return True
        case "":
            return error.code in _OF_TRANSPORTS
    return error.code is Code.UNAVAILABLE
