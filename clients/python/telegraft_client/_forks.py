"""Keeps this library out of grpc while the process forks.

grpc prepares a child only if no thread is inside of it, and a stream or a subscription always has one there. Otherwise the
child hangs or aborts, even with new channels. So all connections are closed before a fork, and both processes connect again.
"""

import contextlib
import os
import threading
import weakref
from collections.abc import Iterator
from typing import Protocol

# How many seconds a fork waits for attempts that are under way. Those that take longer are canceled, and retried.
_GRACE = 1.0


class Connected(Protocol):
    def disconnect(self) -> None: ...


class Gate:
    """Lets attempts of calls begin only between forks."""

    def __init__(self) -> None:
        # The one lock of all clients. The forking thread holds it, so a child inherits no change that is half done.
        self.lock = threading.Condition()
        self._hosts: weakref.WeakSet[Connected] = weakref.WeakSet()
        self._attempts = self._forks = 0

    def add(self, host: Connected) -> None:
        with self.lock:
            self._hosts.add(host)

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        with self.lock:
            self.lock.wait_for(lambda: not self._forks)
            self._attempts += 1
        try:
            yield
        finally:
            with self.lock:
                self._attempts -= 1
                if self._forks:
                    self.lock.notify_all()

    def before_fork(self) -> None:
        self.lock.acquire()
        self._forks += 1
        self.lock.wait_for(lambda: self._attempts <= 0, _GRACE)
        for host in self._hosts:
            host.disconnect()
        self.lock.wait_for(lambda: self._attempts <= 0, _GRACE)

    def in_parent(self) -> None:
        self._forks -= 1
        self.lock.notify_all()
        self.lock.release()

    def in_child(self) -> None:
        self._attempts = self._forks = 0
        self.lock = threading.Condition()


GATE = Gate()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=GATE.before_fork, after_in_parent=GATE.in_parent, after_in_child=GATE.in_child)
