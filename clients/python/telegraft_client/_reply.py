"""Decodes the messages of a module."""

from typing import Any, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message

from ._error import Applied, Error

Reply = TypeVar("Reply", bound=Message)


def decoded(answer: Any, reply: type[Reply], applied: Applied) -> Reply:
    """The message in the `payload` of a host's answer."""
    try:
        message: Reply = reply.FromString(answer.payload)
    except DecodeError as error:
        raise Error(grpc.StatusCode.INTERNAL, f"the reply: {error}", applied) from error
    return message
