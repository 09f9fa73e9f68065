"""The token of a client: when it is replaced, and that concurrent calls ask for a new one only once."""

import ipaddress
import os
import re
import time
from collections.abc import Callable, Iterable

import grpc

from ._error import Applied, Error
from ._forks import GATE


def refuse_plaintext(addresses: Iterable[str]) -> None:
    """Raises `ValueError` unless a token stays on this computer when it is sent to these addresses without TLS."""
    for address in addresses:
        if not _is_loopback(address):
            raise ValueError(
                f"anyone on the network could read a token that is sent to {address} without TLS: "
                "set `tls`, or else `allow_plaintext_token`"
            )


def _is_loopback(address: str) -> bool:
    name = address.rpartition(":")[0]
    try:
        return ipaddress.ip_address(name.strip("[]")).is_loopback
    except ValueError:
        # These names are reserved for loopback (RFC 6761).
        return name.lower().rpartition(".")[2] == "localhost"


class Token:
    """One token, or the lack of one."""

    def __init__(self, text: str | None, principal: str | None = None) -> None:
        if text is not None and not re.fullmatch(r"[ -~]*", text):
            raise ValueError("the token must be ASCII text without a line break")
        self.metadata = [] if text is None else [("authorization", f"Bearer {text}")]
        # Whose sessions its writes are in, as a host has said. A token that is never replaced does not need to know.
        self.principal = principal


class Tokens:
    """Where a client gets its token."""

    def __init__(self, source: str | Callable[[], str] | None) -> None:
        self._fresh = source if callable(source) else None
        self._current = None if callable(source) else Token(source, principal="")
        # The process in which a thread runs the function. A forked one does not have that thread.
        self._asking: int | None = None

    def get(self, deadline: float) -> Token:
        """The token for the next attempt."""
        with GATE.lock:
            if not GATE.lock.wait_for(lambda: self._asking != os.getpid(), deadline - time.monotonic()):
                message = "the function for tokens has not returned in time"
                raise Error(grpc.StatusCode.DEADLINE_EXCEEDED, message, Applied.NO)
            if self._current is not None:
                return self._current
            self._asking = os.getpid()
        token = None
        try:
            token = _ask(self._fresh)
            return token
        finally:
            with GATE.lock:
                self._current, self._asking = token, None
                GATE.lock.notify_all()

    def replaces(self, token: Token | None, error: Error) -> bool:
        """Takes in the failure of an attempt with `token`. Returns whether it was refused, so that the next one gets a
        new token."""
        if self._fresh is None or error.reason != "UNAUTHENTICATED":
            return False
        with GATE.lock:
            if self._current is token:
                self._current = None
        return True


def _ask(fresh: Callable[[], object] | None) -> Token:
    try:
        text = fresh() if fresh else None
        if isinstance(text, str):
            return Token(text)
    except Exception as cause:
        message = f"the function for tokens has failed: {cause!r}"
        raise Error(grpc.StatusCode.UNAUTHENTICATED, message, Applied.NO) from cause
    raise Error(grpc.StatusCode.UNAUTHENTICATED, "the function for tokens must return a str", Applied.NO)
