"""The choice of a host. Calls and streams move only to a host that has answered: others may be behind a firewall."""

import time
from collections.abc import Callable

from ._host import PAUSES, Host

# How many seconds a host that has failed, but answers, waits for the probes of the others before it is tried again.
_HEAD_START = 0.25


class Place:
    """Where the calls of a machine go, or one stream."""

    def __init__(self, hosts: list[Host], host: Host) -> None:
        self._hosts, self.host = hosts, host
        # The host that has failed, so that the next attempt prefers another one.
        self._left: Host | None = None
        # Replaces `host` when it answers.
        self._leader: Host | None = None

    def approach(self, leader: Host | None) -> None:
        """Moves to the leader, now or when it has answered."""
        if leader is None or leader.has_failed_lately():
            self._leader = None
        elif leader.answers():
            self.host, self._left, self._leader = leader, None, None
        else:
            self._leader = leader

    def leave(self, failed: Host) -> None:
        """Takes in a failure. The probes run during the pause before the next attempt."""
        # Concurrent calls move on only once.
        if self.host is failed and len(self._hosts) > 1:
            self._left = failed
            self._probe(PAUSES[0])

    def choose(self, deadline: float, is_canceled: Callable[[], bool] = lambda: False) -> Host:
        """The host of the next attempt. If none answers until shortly before `deadline`, it is the same one."""
        self.approach(self._leader)
        host = self.host
        if len(self._hosts) > 1 and (self._left is host or host.is_silent):
            chosen = self._next(host, deadline - min((deadline - time.monotonic()) / 10, 0.5), is_canceled)
            if self.host is host:
                self.host, self._left = chosen, None
        return self.host

    def _next(self, failed: Host, until: float, is_canceled: Callable[[], bool]) -> Host:
        """The first host after `failed` that answers, which may be that one itself."""
        at, begun = self._hosts.index(failed), time.monotonic()
        others = self._hosts[at + 1 :] + self._hosts[:at]
        while True:
            for other in others:
                if other.answers():
                    return other
            waited = time.monotonic() - begun
            is_early = waited < _HEAD_START and any(other.is_probing(_HEAD_START) for other in others)
            is_over = time.monotonic() >= until or is_canceled() or not failed.is_usable()
            if is_over or (failed.answers() and not is_early):
                return failed
            interval = min(max(waited / 2, PAUSES[0]), PAUSES[1])
            self._probe(interval)
            time.sleep(interval / 10)

    def _probe(self, interval: float) -> None:
        for host in self._hosts:
            host.probe(interval)
