"""The connection to one host, and single attempts of calls."""

import contextlib
import math
import os
import re
import threading
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import grpc

from . import _wire as wire
from ._error import Applied, Error, SlowReplyError, is_answer, of_rpc
from ._forks import GATE
from ._stream import Stream
from ._token import Token

# The pause after the first failed attempt, and the longest one. Each is twice as long as the one before.
PAUSES = (0.02, 1.0)
# Larger calls are sent separately: one that is too large for the host would end the stream for all others.
_STREAMED_BYTES_MAX = 32 << 10
# How many seconds an answer or a failure counts.
REMEMBERED = 30
_PROBE_TIMEOUT = 10
_CHANNEL = {
    "grpc.max_receive_message_length": 64 << 20,
    # Pings find connections that have broken silently.
    "grpc.keepalive_time_ms": 10_000,
    "grpc.keepalive_timeout_ms": 10_000,
    # Recent versions of grpc use this instead, which is a minute by default.
    "grpc.http2.ping_timeout_ms": 10_000,
    "grpc.http2.max_pings_without_data": 0,
    # The window is fixed. The pings that would size it wait behind a large reply on a slow link, and so end the connection.
    "grpc.http2.bdp_probe": 0,
    "grpc.http2.lookahead_bytes": 4 << 20,
    # By default, a host that is back would be ignored for up to two minutes.
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 1_000,
}


class Limit(NamedTuple):
    """What ends a request."""

    deadline: float
    # With this, it ends earlier if the host leaves a probe unanswered for so many seconds.
    silence: float | None


class _Connection:
    """A channel, and its methods."""

    # Never used, and never closed. With its last channel, grpc would shut down in the background, and a child that is
    # forked meanwhile could not start it again.
    _idle: grpc.Channel | None = None

    def __init__(self, address: str, tls: grpc.ChannelCredentials | None) -> None:
        _Connection._idle = _Connection._idle or grpc.insecure_channel(address)
        self.channel = _channel(address, tls, _CHANNEL)
        # A second connection, on which a probe does not wait behind large calls. It is opened on first use.
        self.aside = _channel(address, tls, {**_CHANNEL, "grpc.use_local_subchannel_pool": 1})
        self.locate = _method(self.channel.unary_unary, "Locate", wire.MachineLocation)
        self.write = _method(self.channel.unary_unary, "ClientRequest", wire.CallReply)
        self.read = _method(self.channel.unary_unary, "ClientQuery", wire.CallReply)
        self.open = _method(self.channel.stream_stream, "ClientStream", wire.StreamReply)
        self.watch = _method(self.channel.unary_stream, "Watch", wire.Event, "Events")
        self.live = _method(self.channel.unary_stream, "Live", wire.LiveResults, "Events")
        self.stream: Stream | None = None
        # The token that has opened the stream.
        self.stream_token: Token | None = None
        # The process in which a stream or a subscription has started threads.
        self.streaming_process: int | None = None


class Host:
    """One host. Connects on first use, and again after the connection has broken or the process has forked."""

    def __init__(self, address: str, tls: grpc.ChannelCredentials | None) -> None:
        if not re.fullmatch(r"[^/\s]+:\d+", address):
            raise ValueError(f"{address!r} is not an address: write HOST:PORT, for example 127.0.0.1:7400")
        self.address = address
        self._tls = tls
        self._connection: _Connection | None = None
        self._is_closed = False
        self._answered_at = self._failed_at = self._probed_at = -math.inf
        # Whether the last attempt has ended without an answer.
        self.is_silent = False
        # The process in which a thread runs a probe.
        self._probing: int | None = None
        GATE.add(self)

    def locate(self, machine: str, token: Token, limit: Limit):
        with self._attempt() as connection:
            return self._unary(connection, connection.locate, wire.LocateMachine(machine=machine), token, limit)

    def send(self, call, streamed: bool, token: Token, limit: Limit):
        with self._attempt() as connection:
            if not streamed or limit.silence or call.ByteSize() > _STREAMED_BYTES_MAX:
                method = connection.write if isinstance(call, wire.WriteCall) else connection.read
                return self._unary(connection, method, call, token, limit)
            with GATE.lock:
                if connection.stream is None or connection.stream.end or connection.stream_token is not token:
                    if connection.stream is not None:
                        connection.stream.retire()
                    connection.streaming_process = os.getpid()
                    connection.stream = Stream(lambda calls: connection.open(calls, metadata=token.metadata))
                    connection.stream_token = token
                stream = connection.stream
            reply = stream.send(call, limit.deadline)
            self.note(True)
            return reply

    def watch(self, asked, token: Token):
        """Opens a stream of events, which its `cancel` ends."""
        with self._attempt() as connection:
            connection.streaming_process = os.getpid()
            return connection.watch(asked, metadata=token.metadata)

    def live(self, asked, token: Token):
        """Like `watch`, for the results of live reads."""
        with self._attempt() as connection:
            connection.streaming_process = os.getpid()
            return connection.live(asked, metadata=token.metadata)

    def next_message(self, stream: Any) -> Any:
        """Waits for the next message of such a stream. Pings end the wait if the host is gone."""
        with self._named():
            self._check_threads()
            try:
                return next(stream)
            except StopIteration:
                raise Error(grpc.StatusCode.UNAVAILABLE, "the stream has ended", Applied.NO) from None
            except grpc.RpcError as failed:
                raise of_rpc(failed) from None

    def first_message(self, stream: Any, deadline: float, latest: float) -> Any:
        """Like `next_message`. The host must accept the stream by `deadline`, and the message must be complete by `latest`."""
        try:
            with _canceled_at(deadline, stream):
                stream.initial_metadata()
            with _canceled_at(latest, stream):
                first = self.next_message(stream)
            self.note(True)
            return first
        except Error as error:
            if error.code is grpc.StatusCode.CANCELLED and time.monotonic() >= deadline:
                error.code, error.message = grpc.StatusCode.DEADLINE_EXCEEDED, f"{self.address}: no answer in time"
            raise

    def note(self, is_answered: bool) -> None:
        """Takes in the end of an attempt."""
        self._answered_at, self.is_silent = time.monotonic() if is_answered else -math.inf, not is_answered

    def answers(self) -> bool:
        return time.monotonic() - self._answered_at < REMEMBERED

    def is_probing(self, age: float) -> bool:
        """Whether a probe that is younger than `age` waits for its answer."""
        return self._probing == os.getpid() and time.monotonic() - self._probed_at < age

    def probe(self, interval: float) -> None:
        """Begins a probe, unless the host answers, or another probe is running or has begun within `interval`."""
        with GATE.lock:
            if self.answers() or self._probing == os.getpid() or time.monotonic() - self._probed_at < interval:
                return
            self._probing, self._probed_at = os.getpid(), time.monotonic()
        threading.Thread(target=self._probe, daemon=True).start()

    def is_usable(self) -> bool:
        return not (self._is_closed or self.has_lost_threads())

    def fail(self) -> None:
        self._failed_at = time.monotonic()

    def has_failed_lately(self) -> bool:
        return time.monotonic() - self._failed_at < REMEMBERED

    def has_lost_threads(self) -> bool:
        """Whether the process has forked without Python's hooks, which would have ended this host's streams."""
        connection = self._connection
        return connection is not None and connection.streaming_process not in (None, os.getpid())

    def close(self) -> None:
        self._is_closed = True
        self.disconnect()

    def disconnect(self) -> None:
        """Cancels the calls and streams that are under way. Their callers try again, unless the client is closed."""
        with GATE.lock:
            # Closing would wait for the threads.
            if self._connection is not None and not self.has_lost_threads():
                connection, self._connection = self._connection, None
                connection.channel.close()
                connection.aside.close()

    def _probe(self) -> None:
        try:
            with contextlib.suppress(Error), self._attempt() as connection:
                if _answers_within(connection.channel, _PROBE_TIMEOUT):
                    self.note(True)
        finally:
            self._probing = None

    def _unary(self, connection: _Connection, method, request, token: Token, limit: Limit):
        options = {"timeout": limit.deadline - time.monotonic(), "metadata": token.metadata}
        try:
            if limit.silence:
                reply = self._unless_gone(method.future(request, **options), connection.aside, limit.silence)
            else:
                reply = method(request, **options)
        except grpc.RpcError as failed:
            error = of_rpc(failed)
            if error.code is grpc.StatusCode.DEADLINE_EXCEEDED and not error.reason and failed.initial_metadata():
                error = SlowReplyError(error.code, "the reply has not arrived completely in time", error.applied)
            raise error from None
        self.note(True)
        return reply

    def _unless_gone(self, reply: grpc.Future, aside: grpc.Channel, silence: float) -> Any:
        """Waits for a reply while the host answers probes. That tells a host that is gone from a slow link."""
        interval = silence / 4
        try:
            while True:
                with contextlib.suppress(grpc.FutureTimeoutError):
                    return reply.result(interval)
                # Many calls may wait at one host, so one answer counts for all of them.
                if time.monotonic() - self._answered_at < interval:
                    continue
                if _answers_within(aside, silence):
                    self.note(True)
                elif not reply.done():
                    raise Error(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer in time", Applied.UNKNOWN)
        finally:
            reply.cancel()

    def _check_threads(self) -> None:
        if self.has_lost_threads():
            message = (
                "this process was forked without Python's fork hooks, after the client had opened a stream or a "
                "subscription, so grpc cannot work in it: make the first call after the fork"
            )
            raise Error(grpc.StatusCode.FAILED_PRECONDITION, message, Applied.NO)

    @contextlib.contextmanager
    def _attempt(self) -> Iterator[_Connection]:
        with GATE.attempt():
            self._check_threads()
            with GATE.lock:
                if self._is_closed:
                    raise Error(grpc.StatusCode.FAILED_PRECONDITION, "the client is closed", Applied.NO)
                connection = self._connection = self._connection or _Connection(self.address, self._tls)
            with self._named():
                yield connection

    @contextlib.contextmanager
    def _named(self) -> Iterator[None]:
        """Names this host in errors that are not its answer."""
        try:
            yield
        except Error as error:
            if not error.reason:
                error.message = f"{self.address}: {error.message}"
            raise
        except ValueError as closed:
            # This is how grpc reports a closed channel.
            raise Error(grpc.StatusCode.UNAVAILABLE, "the connection was closed", Applied.NO) from closed


def _channel(address: str, tls: grpc.ChannelCredentials | None, settings: dict[str, int]) -> grpc.Channel:
    options = list(settings.items())
    return grpc.secure_channel(address, tls, options) if tls else grpc.insecure_channel(address, options)


@contextlib.contextmanager
def _canceled_at(deadline: float, stream: Any) -> Iterator[None]:
    """Limits the time of a wait. The limit of grpc would be for the whole stream."""
    timer = threading.Timer(deadline - time.monotonic(), stream.cancel)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _answers_within(channel: grpc.Channel, seconds: float) -> bool:
    """Sends a request that needs no token. Any answer will do."""
    try:
        channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=seconds)
    except grpc.RpcError as failed:
        return is_answer(of_rpc(failed))
    return True


def _method(kind, name: str, reply, service: str = "Telegraft"):
    return kind(f"/telegraft.v1.{service}/{name}", lambda request: request.SerializeToString(), reply.FromString)
