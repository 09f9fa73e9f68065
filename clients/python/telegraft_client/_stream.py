"""Many calls in one gRPC stream (docs/clients/streams.md). Matches replies with their callers."""

import dataclasses
import itertools
import threading
import time
from concurrent import futures

import grpc

from . import _wire as wire
from ._error import Applied, Error, of_failure, of_rpc


class Stream:
    """One stream to one host. It holds a call only while its caller waits."""

    def __init__(self, open_stream) -> None:
        self.end: Error | None = None
        # Keeps the host alive while the threads run, so that a fork ends them even if the client was dropped.
        self._open_stream = open_stream
        self._changed = threading.Condition()
        self._ids = itertools.count(1)
        self._unsent: dict = {}
        self._callers: dict[int, futures.Future] = {}
        self._is_retired = False
        self._replies = open_stream(self._calls())
        threading.Thread(target=self._serve, args=[self._replies], daemon=True).start()

    def send(self, call, deadline: float):
        reply: futures.Future = futures.Future()
        with self._changed:
            if self.end:
                raise dataclasses.replace(self.end)
            number = next(self._ids)
            self._callers[number], self._unsent[number] = reply, (call, deadline)
            self._changed.notify()
        try:
            return reply.result(deadline - time.monotonic())
        except futures.TimeoutError:
            raise Error(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer in time", Applied.UNKNOWN) from None
        finally:
            with self._changed:
                self._callers.pop(number, None)
                self._unsent.pop(number, None)
            if self._is_retired:
                self.retire()

    def retire(self) -> None:
        """Ends the stream when its last call has ended."""
        with self._changed:
            self._is_retired = True
            if not self._callers:
                self._replies.cancel()

    def _calls(self):
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._unsent or self.end)
                if self.end:
                    return
                number = next(iter(self._unsent))
                call, deadline = self._unsent.pop(number)
            timeout_ms = min(max(1, int((deadline - time.monotonic()) * 1000)), 2**32 - 1)
            kind = "write" if isinstance(call, wire.WriteCall) else "read"
            yield wire.StreamCall(id=number, timeout_ms=timeout_ms, **{kind: call})

    def _serve(self, replies) -> None:
        end = Error(grpc.StatusCode.UNAVAILABLE, "the stream has ended", Applied.UNKNOWN)
        try:
            for reply in replies:
                with self._changed:
                    caller = self._callers.pop(reply.id, None)
                if caller and reply.HasField("reply"):
                    caller.set_result(reply.reply)
                elif caller:
                    caller.set_exception(of_failure(reply.failure))
        except grpc.RpcError as failed:
            # The status is about the stream. It does not tell what has become of a call without a reply.
            end = dataclasses.replace(of_rpc(failed), applied=Applied.UNKNOWN)
        with self._changed:
            self.end = end
            while self._callers:
                self._callers.popitem()[1].set_exception(dataclasses.replace(end))
            self._changed.notify()
