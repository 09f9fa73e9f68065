"""The client of one machine: its session, the choice of a host, and the retries."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import itertools
import math
import os
import random
import time
import uuid
from collections.abc import Callable, Iterable, Iterator

import grpc
from google.protobuf.message import Message

from . import _wire as wire
from ._error import Applied, Error, SlowReplyError, is_answer, is_transient
from ._forks import GATE
from ._host import PAUSES, REMEMBERED, Host, Limit
from ._live import LiveReads
from ._place import Place
from ._reply import Reply, decoded
from ._source import Machine, Source
from ._subscription import Event, Events, Item
from ._token import Token, Tokens, refuse_plaintext
from ._uplink import Uplink

# Number of log entries after which a write expires: half of those for which a machine remembers sessions.
_EXPIRY_ENTRIES = 32_768
# How many seconds the answer to `Locate` is used.
_LOCATION_AGE_MAX = 5
# As many as a cluster may have. More names are those of dropped machines, so all leaders are then forgotten.
_MACHINES_MAX = 10_001
# Longer waits count as this one, in seconds, which gRPC's header can hold.
_WAIT_MAX = 365 * 24 * 3_600
# A host reports that a deadline has passed at most this many seconds before it does.
_DEADLINE_MARGIN = 0.5


class Consistency(enum.Enum):
    """What a read reflects (docs/clients/reads.md)."""

    LOCAL = 1
    LINEARIZABLE = 2
    AT_LEAST = 3


@dataclasses.dataclass
class _Time:
    """The time of one attempt."""

    begun: float
    limit: float
    # Of the whole call.
    deadline: float
    # Whether the attempt before has ended within its reply. grpc cannot extend a deadline, so this one gets all the time.
    is_slow: bool


class Subscription(Events[Item, "Client"]):
    """Iterates over the events of a subscription, in their order, each once, until it is closed.

    Raises `Error`: with the reason `POSITION_TOO_OLD` if events have left the machine's window (see `with_state`), for
    the module's rejection, for a refusal that no retry can change, or if no host has accepted the subscription within the
    time limit. After an error, iterating tries again.
    """


class Client(Source):
    """A client of one machine. Threads may share it, and forked processes may continue to use it."""

    def __init__(
        self,
        hosts: Iterable[str],
        *,
        token: str | Callable[[], str] | None = None,
        tls: grpc.ChannelCredentials | None = None,
        timeout: float = 30,
        attempt_timeout: float = 2,
        stream: bool = False,
        allow_plaintext_token: bool = False,
    ) -> None:
        """Creates a client of the machine `main`. It connects at the first call.

        Args:
            hosts: Client addresses, such as `127.0.0.1:7400`.
            token: A bearer token or JWT. It needs `tls`, unless all hosts are on this computer. A function is called
                before the first call, and whenever a host refuses the token; calls and subscriptions then continue with
                the new one. They fail if the function does, or if the new token is refused too. It cannot be interrupted,
                so it needs its own time limit.
            tls: Connects with TLS; the result of `grpc.ssl_channel_credentials`.
            timeout: Time limit of a call with all its retries, in seconds.
            attempt_timeout: Time limit of a call's first attempt, in seconds. It doubles after each slow attempt. Large
                calls get time to be sent in addition.
            stream: Sends calls in one stream for each host, which is cheaper for hosts if there are many at a time.
            allow_plaintext_token: Sends the token without `tls` to other computers too, although anyone on the network
                can read it.
        """
        self._tokens = Tokens(token)
        self._hosts = [Host(address, tls) for address in ([hosts] if isinstance(hosts, str) else hosts)]
        if not self._hosts:
            raise ValueError("a client needs the address of at least one host")
        if token is not None and tls is None and not allow_plaintext_token:
            refuse_plaintext(host.address for host in self._hosts)
        self._timeout, self._attempt_timeout, self._stream = timeout, attempt_timeout, stream
        self._consistency = Consistency.AT_LEAST
        # Whether the module may keep this view's calls waiting.
        self._waits = False
        self._client_id, self._request_ids = uuid.uuid4().hex, itertools.count(1)
        self._machine = Machine("", Place(self._hosts, self._hosts[0]))
        self._uplink = Uplink()
        # Where the machines' leaders were last found. All views share it.
        self._leaders: dict[str, Host] = {}
        # Gets the indexes of the replies to this view's reads.
        self._read_indexes: list[int] | None = None

    def machine(self, name: str) -> Client:
        """Creates a client of another machine, on the same connections. Keep it: it has an index of its own."""
        place = Place(self._hosts, self._machine.place.host)
        place.approach(self._leaders.get(name))
        return self._with(_machine=Machine(name, place), _read_indexes=None)

    def with_consistency(self, consistency: Consistency) -> Client:
        """A view of this client whose reads have this consistency. The default is `AT_LEAST`, with `index`."""
        return self._with(_consistency=consistency)

    def with_timeout(self, timeout: float) -> Client:
        """A view of this client whose calls have this time limit, in seconds."""
        return self._with(_timeout=timeout)

    def with_waiting(self, timeout: float) -> Client:
        """A view of this client for calls that the module keeps waiting, such as for a lock, with this time limit in
        seconds. Such a call stays at its host as long as that answers probes, and does not use the stream of calls."""
        return self._with(_timeout=min(timeout, _WAIT_MAX), _waits=True)

    @property
    def index(self) -> int:
        """The newest index of the machine's log that this client has seen. Its reads reflect at least this index.
        It starts over when the name gets another machine, as after a restore."""
        return self._machine.index

    def observe(self, index: int) -> None:
        """Makes later reads reflect at least `index`, which another client of the same machine has seen."""
        self._machine.observe(index, "")

    @property
    def host(self) -> str:
        """The address of the host that gets the next call, unless it has failed."""
        return self._machine.place.host.address

    def write(self, method: str, request: Message, reply: type[Reply]) -> Reply:
        """Has a write applied once. `method` is a full name, such as `kv.v1.Kv/Put`.

        Raises:
            Error: Its `applied` says whether the write has taken effect.
        """
        call = wire.WriteCall(machine=self._machine.name, method=method, payload=request.SerializeToString())
        # A forked process has the same id and the same numbers.
        call.client_id = f"{self._client_id}-{os.getpid()}"
        with GATE.lock:
            call.request_id = next(self._request_ids)
        return decoded(self._call(call), reply, Applied.YES)

    def read(self, method: str, request: Message, reply: type[Reply]) -> Reply:
        """Has a read answered. `method` is a full name, such as `kv.v1.Kv/Get`. Raises `Error`."""
        call = wire.ReadCall(machine=self._machine.name, method=method, payload=request.SerializeToString())
        answer = self._call(call)
        if self._read_indexes is not None:
            self._read_indexes.append(answer.index)
        return decoded(answer, reply, Applied.NO)

    def watch(self, *topics: str, prefixes: Iterable[str] = (), after: str = "") -> Subscription[Event]:
        """Subscribes to the events with one of `topics`, or with a topic that begins with one of `prefixes`; without both,
        to all. It begins after a position; if that is empty, after the newest committed entry. Returns when a host has
        accepted the subscription. Raises `Error`."""
        prefixes = [prefixes] if isinstance(prefixes, str) else prefixes
        asked = wire.WatchEvents(machine=self._machine.name, topics=topics, prefixes=prefixes, after=after)
        return Subscription(self, asked, lambda event: Event(event.position, event.topic, event.payload, event.time_us))

    def subscribe(self, method: str, request: Message, message: type[Reply]) -> Subscription[Reply]:
        """Like `watch`, for a streaming method of the module, after the request's `after`. `method` is a full name, such
        as `chat.v1.Chat/Subscribe`."""
        asked = wire.WatchEvents(machine=self._machine.name, method=method, request=request.SerializeToString())
        asked.after = request.after

        def decode(event) -> Reply:
            item = decoded(event, message, Applied.NO)
            item.position = event.position
            return item

        return Subscription(self, asked, decode)

    def live(self) -> LiveReads:
        """An empty set of live reads, whose results stay current and advance together. Close it after use."""
        return LiveReads(self)

    def close(self) -> None:
        """Closes the connections, also those of the clients that were made from this one."""
        for host in self._hosts:
            host.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call(self, call):
        is_write = isinstance(call, wire.WriteCall)
        deadline = time.monotonic() + self._timeout
        limit, pause, in_doubt = self._attempt_timeout, PAUSES[0], False
        # The token of the newest attempt that was not in doubt.
        sent_with, was_refused, is_slow = None, False, False
        while True:
            host, is_sent = self._machine.place.choose(deadline), False
            token = self._token(deadline, in_doubt)
            begun = time.monotonic()
            until = _Time(begun, limit, deadline, is_slow)
            try:
                # Once an attempt may have been applied, all further ones must expire with it, in the same log.
                if in_doubt:
                    self._check_principal(host, token, sent_with, until)
                else:
                    self._prepare(call, host, token, until)
                    sent_with = token
                host, is_sent = self._machine.place.host, True
                with self._sending(call.ByteSize(), until, self._waits) as extended:
                    # A host runs only so many calls of a stream at a time, so those that wait would block the others.
                    reply = host.send(call, self._stream and not self._waits, token, extended)
                self._machine.observe(reply.index, reply.origin)
                return reply
            except Error as error:
                is_slow = isinstance(error, SlowReplyError)
                is_late = error.code is grpc.StatusCode.DEADLINE_EXCEEDED
                # A wait that lasts until its deadline is not the host's fault, so other calls stay there.
                is_wait_over = self._waits and is_late and deadline - time.monotonic() <= _DEADLINE_MARGIN
                if not is_wait_over:
                    host.note(is_slow or is_answer(error))
                # A refusal speaks of one attempt. Only the machine, which knows the session, speaks of all.
                if not is_write or not (is_sent or in_doubt):
                    error.applied = Applied.NO
                elif in_doubt and error.applied is Applied.NO and error.reason != "REJECTED":
                    error.applied = Applied.UNKNOWN
                in_doubt = error.applied is not Applied.NO
                self._machine.learn(call.origin, error)
                # A new token gets one chance.
                had_chance, was_refused = was_refused, self._tokens.replaces(token, error)
                if was_refused and not had_chance:
                    continue
                # The new machine may not know the session of a write that is in doubt.
                starts_over = error.reason == "OTHER_ORIGIN" and not in_doubt
                if is_wait_over or not (starts_over or is_transient(error)):
                    raise
                self._move_on(host, error)
                wait = pause * random.uniform(0.5, 1) + (error.retry_delay or 0)
                if deadline - time.monotonic() <= wait:
                    raise
            # A wait that was interrupted does not count as a slow attempt.
            if time.monotonic() - begun >= limit / 2 and (is_late or not self._waits):
                limit *= 2
            pause = min(pause * 2, PAUSES[1])
            time.sleep(wait)

    @contextlib.contextmanager
    def _sending(self, size: int, until: _Time, waits: bool = False) -> Iterator[Limit]:
        """While a request waits, or large calls or replies may be under way, the request is given up only if its host
        is gone and there is another."""
        with self._uplink.sending(size) as for_requests:
            allowance = math.inf if waits or until.is_slow else for_requests
            deadline = min(until.deadline, until.begun + until.limit + allowance)
            yield Limit(deadline, until.limit if allowance and len(self._hosts) > 1 else None)

    def _token(self, deadline: float, in_doubt: bool) -> Token:
        try:
            return self._tokens.get(deadline)
        except Error as error:
            error.applied = Applied.UNKNOWN if in_doubt else Applied.NO
            raise

    def _check_principal(self, host: Host, token: Token, sent_with: Token, until: _Time) -> None:
        """Another principal has other sessions, so the machine would take a write that is in doubt for a new one."""
        if token.principal is None:
            self._locate(host, token, until)
        if token.principal != sent_with.principal:
            message = "the new token is that of another principal, which cannot repeat the write"
            raise Error(grpc.StatusCode.UNAUTHENTICATED, message, Applied.UNKNOWN)

    def _prepare(self, call, host: Host, token: Token, until: _Time) -> None:
        """Gives a call the client's index and its origin."""
        if isinstance(call, wire.WriteCall):
            self._locate(host, token, until)
            index, call.origin = self._machine.seen()
            call.expires_index = index + _EXPIRY_ENTRIES
            return
        call.min_index, call.origin = self._machine.seen()
        # Hosts refuse AT_LEAST without an index.
        is_any = self._consistency is Consistency.AT_LEAST and not call.min_index
        call.consistency = (Consistency.LOCAL if is_any else self._consistency).value

    def _locate(self, host: Host, token: Token, until: _Time) -> None:
        """Asks for the leader, a recent index and the token's principal, unless it has done so lately."""
        if time.monotonic() - self._machine.located_at < _LOCATION_AGE_MAX and token.principal is not None:
            return
        with self._sending(0, until) as extended:
            location = host.locate(self._machine.name, token, extended)
        if token.principal is None:
            token.principal = location.principal
        self._machine.observe(location.index, location.origin)
        self._follow(location.leader)
        self._machine.located_at = time.monotonic()

    def _move_on(self, failed: Host, error: Error) -> None:
        """Takes in a failed attempt."""
        # These are not the host's fault, and another host would only forward the write to the same leader.
        if error.reason not in ("OVERLOADED", "WRITE_EXPIRED", "OTHER_ORIGIN"):
            failed.fail()
            self._machine.place.leave(failed)
            self._machine.located_at = -math.inf
        self._follow(error.metadata.get("leader", ""))

    def _follow(self, leader: str) -> None:
        """Sends calls to the leader once it has answered, if it is one of the client's hosts: the token must go nowhere else."""
        for host in self._hosts:
            if host.address == leader and not host.has_failed_lately():
                if len(self._leaders) >= _MACHINES_MAX and self._machine.name not in self._leaders:
                    self._leaders.clear()
                self._leaders[self._machine.name] = host
                host.probe(REMEMBERED)
                self._machine.place.approach(host)
