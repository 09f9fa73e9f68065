"""The time that large calls need on a slow link. grpc does not tell how much of a request has arrived."""

import contextlib
import os
from collections import Counter
from collections.abc import Iterator

from ._forks import GATE

# Smaller calls get no additional time.
_LARGE_BYTES = 16 << 10
# The slowest link that is expected: 64 kbit/s.
_BYTES_PER_SECOND = 8_000


class Uplink:
    """The bytes of the large calls that are under way. Other calls wait behind them."""

    def __init__(self) -> None:
        # By process, because a forked one does not have its parent's calls.
        self._bytes: Counter[int] = Counter()

    @contextlib.contextmanager
    def sending(self, size: int) -> Iterator[float]:
        """Counts a call. Yields the seconds that its attempt gets in addition to its time limit."""
        counted, process = size if size >= _LARGE_BYTES else 0, os.getpid()
        with GATE.lock:
            self._bytes[process] += counted
        try:
            yield self._bytes[process] / _BYTES_PER_SECOND
        finally:
            with GATE.lock:
                self._bytes[process] -= counted
