"""The connection to one host, and single attempts of calls."""

import contextlib
import math
import re
import threading
import time

import grpc

from . import _wire as wire
from ._error import Applied, Error, of_rpc
from ._stream import Stream

# The pause after the first failed attempt, and the longest one. Each is twice as long as the one before.
PAUSES = (0.02, 1.0)
# Larger calls are sent separately: one that is too large for the host would end the stream for all others.
_STREAMED_BYTES_MAX = 32 << 10
# How many seconds after a failure a host is not chosen for being the leader.
_AVOIDED = 30
_CHANNEL = {
    "grpc.max_receive_message_length": 64 << 20,
    # Pings find connections that have broken silently.
    "grpc.keepalive_time_ms": 10_000,
    "grpc.keepalive_timeout_ms": 10_000,
    # Recent versions of grpc use this instead, which is a minute by default.
    "grpc.http2.ping_timeout_ms": 10_000,
    "grpc.http2.max_pings_without_data": 0,
    # By default, a host that is back would be ignored for up to two minutes.
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 1_000,
}


class Host:
    """One host. Connects on first use, and again after the connection has broken."""

    def __init__(self, address: str, token: str | None, tls: grpc.ChannelCredentials | None) -> None:
        if not re.fullmatch(r"[^/\s]+:\d+", address):
            raise ValueError(f"{address!r} is not an address: write HOST:PORT, for example 127.0.0.1:7400")
        if token is not None and not re.fullmatch(r"[ -~]*", token):
            raise ValueError("the token must be ASCII text without a line break")
        self.address = address
        options = list(_CHANNEL.items())
        self._channel = grpc.secure_channel(address, tls, options) if tls else grpc.insecure_channel(address, options)
        self._metadata = [] if token is None else [("authorization", f"Bearer {token}")]
        self._locate = _method(self._channel.unary_unary, "Locate", wire.MachineLocation)
        self._write = _method(self._channel.unary_unary, "ClientRequest", wire.CallReply)
        self._read = _method(self._channel.unary_unary, "ClientQuery", wire.CallReply)
        self._open = _method(self._channel.stream_stream, "ClientStream", wire.StreamReply)
        self._watch = _method(self._channel.unary_stream, "Watch", wire.Event, "Events")
        self._lock = threading.Lock()
        self._stream: Stream | None = None
        self._failed_at = -math.inf

    def locate(self, machine: str, deadline: float):
        return self._unary(self._locate, wire.LocateMachine(machine=machine), deadline)

    def send(self, call, streamed: bool, deadline: float):
        if not streamed or call.ByteSize() > _STREAMED_BYTES_MAX:
            return self._unary(self._write if isinstance(call, wire.WriteCall) else self._read, call, deadline)
        with self._attempt():
            with self._lock:
                if self._stream is None or self._stream.end:
                    self._stream = Stream(lambda calls: self._open(calls, metadata=self._metadata))
                stream = self._stream
            return stream.send(call, deadline)

    def watch(self, asked):
        """Opens a stream of events, which its `cancel` ends."""
        with self._attempt():
            return self._watch(asked, metadata=self._metadata)

    def next_event(self, stream):
        """Waits for the next message of such a stream. Pings end the wait if the host is gone."""
        with self._attempt():
            try:
                return next(stream)
            except StopIteration:
                raise Error(grpc.StatusCode.UNAVAILABLE, "the stream has ended", Applied.NO) from None
            except grpc.RpcError as failed:
                raise of_rpc(failed) from None

    def first_event(self, stream, deadline: float):
        """Like `next_event`, with a time limit. That of grpc would be for the whole stream."""
        timer = threading.Timer(deadline - time.monotonic(), stream.cancel)
        timer.daemon = True
        timer.start()
        try:
            return self.next_event(stream)
        except Error as error:
            if error.code is grpc.StatusCode.CANCELLED and time.monotonic() >= deadline:
                error.code, error.message = grpc.StatusCode.DEADLINE_EXCEEDED, f"{self.address}: no answer in time"
            raise
        finally:
            timer.cancel()

    def fail(self) -> None:
        self._failed_at = time.monotonic()

    def has_failed_lately(self) -> bool:
        return time.monotonic() - self._failed_at < _AVOIDED

    def close(self) -> None:
        self._channel.close()

    def _unary(self, method, request, deadline: float):
        with self._attempt():
            try:
                return method(request, timeout=deadline - time.monotonic(), metadata=self._metadata)
            except grpc.RpcError as failed:
                raise of_rpc(failed) from None

    @contextlib.contextmanager
    def _attempt(self):
        """Names this host in errors that are not its answer."""
        try:
            yield
        except Error as error:
            if not error.reason:
                error.message = f"{self.address}: {error.message}"
            raise
        except ValueError as closed:
            # This is how grpc reports a closed channel.
            raise Error(grpc.StatusCode.FAILED_PRECONDITION, "the client is closed", Applied.NO) from closed


def _method(kind, name: str, reply, service: str = "Telegraft"):
    return kind(f"/telegraft.v1.{service}/{name}", lambda request: request.SerializeToString(), reply.FromString)
