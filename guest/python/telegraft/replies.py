"""Answers that are neither a plain reply nor a plain failure: `from telegraft import replies`.

The component of a module that imports this file needs hosts with feature level 13. So the rest of the library uses it only in tests.
"""

from typing import Any, NamedTuple

from google.protobuf.message import Message

from . import Failure, Store, codec
from .calls import STATUS_CODES
from .http import WrongArgument, checked

_TYPE_URL_PREFIX = "type.googleapis.com/"


def wait(store: Store) -> object:
    """In a read: there is no answer yet. Write `return replies.wait(store)`. The read runs again when its data changes, but not
    when time passes."""
    store.use_replies("wait")
    return codec.NO_REPLY


def answer_with(store: Store, read: codec.Method, request: Any) -> object:
    """In a client's unary write: commits the write, and gives the client the answer of a read, which may wait. Write
    `return replies.answer_with(store, module.method("Granted"), {"owner": owner})`.

    The read must have the write's type of reply. Its request is a dict of its fields or a message, of at most 2 KiB."""
    if not isinstance(read, codec.Method):
        raise WrongArgument(f'the read of answer_with is a {type(read).__name__}: want module.method("Name")')
    store.use_replies("answer_with", read.path, codec.encode(read.request, request))
    return codec.NO_REPLY


class Detail(NamedTuple):
    """An encoded message in a `Status`, as in `google.protobuf.Any`."""

    type_url: str
    value: bytes


class Status(Failure):
    """A `Failure` that can have any code of gRPC but OK, and details: at most 16, with 2 KiB in all."""

    CODES = STATUS_CODES[1:]

    def __init__(self, code: str, message: str) -> None:
        super().__init__(code, message)
        self.details: list[Detail] = []

    def with_detail(self, type_name: str, detail: Any) -> "Status":
        """Adds a detail, and returns this status. The type is a full name, such as "queue.v1.QueueFull", or a type URL.

        The detail is a dict of its fields if the module's .proto files have the type. Otherwise it is a message, or its bytes."""
        name = checked("the type of a detail", type_name, str).rpartition("/")[2]
        type_url = type_name if "/" in type_name else _TYPE_URL_PREFIX + name
        self.details.append(Detail(type_url, _encoded_detail(name, detail)))
        return self

    def detail(self, type_name: str) -> Any:
        """The first detail of a type in the module's .proto files, as a message; None if there is none."""
        name = type_name.rpartition("/")[2]
        values = [detail.value for detail in self.details if detail.type_url.rpartition("/")[2] == name]
        return codec.decode(codec.message_class(name), values[0]) if values else None

    def _hand_over(self, store: Store) -> str:
        store.use_replies("set_status", STATUS_CODES.index(self.code), self.details)
        return self.code if self.code in Failure.CODES else "INTERNAL"


def _encoded_detail(name: str, detail: Any) -> bytes:
    if isinstance(detail, bytes):
        return detail
    if isinstance(detail, Message) and detail.DESCRIPTOR.full_name == name:
        return bytes(detail.SerializeToString(deterministic=True))
    try:
        message_class = codec.message_class(name)
    except KeyError:
        raise WrongArgument(f"the module's .proto files have no message {name}: give its full name, or pass its bytes") from None
    return codec.encode(message_class, detail)
