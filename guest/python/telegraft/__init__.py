"""The SDK of a module: the log entry's context, the store, failures, and the dispatch from methods to functions.

A module is one `Module` object, with a function for each method of its service. The functions access the store only
through `Store`, so they also run natively: `telegraft.testing` replaces the host.
"""

import datetime
import functools
import hashlib
from collections.abc import Callable, Mapping
from typing import Any, overload

# `entry` replaces the clocks, before a module's sources can keep one as a default value.
from . import backfills, calls, codec, entry, stacks, streams  # noqa: F401
from .backfills import Backfill, Migration, as_migration
from .calls import DROP_MACHINE, Callback, CallError, CallResult, Handler, HttpPart, HttpResult, Reply, Value, Write
from .first import limited
from .http import HttpResponse, Retry, Secret, checked, host_request, secret
from .migration_records import MigrationRecords, check_names
from .server_events import ServerEvent
from .streams import Responder

__all__ = [
    "DROP_MACHINE",
    "Backfill",
    "CallError",
    "CallResult",
    "Caller",
    "Context",
    "Failure",
    "HttpPart",
    "HttpResponse",
    "HttpResult",
    "Migration",
    "Module",
    "Responder",
    "Retry",
    "ServerEvent",
    "Store",
    "StoreError",
    "secret",
]

#: The methods with which the host applies an alarm that fires, and the result of a call. Clients cannot call them.
ON_ALARM = "on-alarm"
ON_RESULT = "on-result"

#: The method with which the host runs a step of a stream.
ON_STREAM = "on-stream"

#: An `unfollow` of this topic has hosts run the selections of subscribers again.
RECHECK = "telegraft/recheck"

# What the principal of a machine begins with.
_MACHINE = "machine:"

# If `reply_bytes` refuses a reply of up to this size, the log has its function, and otherwise its `return`, which costs more fuel.
_SHORT_REPLY_BYTES = 1_024


class Failure(Exception):
    """A failed call: everything the entry did is rolled back, and the client gets the code and the message.

    For other codes and for details, use `telegraft.replies.Status`."""

    CODES: tuple[str, ...] = (
        "INVALID_ARGUMENT",
        "NOT_FOUND",
        "ALREADY_EXISTS",
        "PERMISSION_DENIED",
        "FAILED_PRECONDITION",
        "OUT_OF_RANGE",
        "RESOURCE_EXHAUSTED",
        "UNIMPLEMENTED",
        "UNAUTHENTICATED",
        "ABORTED",
        "INTERNAL",
    )

    def __init__(self, code: str, message: str) -> None:
        if code not in self.CODES:
            advice = "telegraft.replies.Status" if code in calls.STATUS_CODES[1:] else f"one of {', '.join(self.CODES)}"
            raise ValueError(f"{code!r} is not a code that a {type(self).__name__} can have; use {advice}")
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message

    def _hand_over(self, store: "Store") -> str:
        """Called when this failure ends a call. Tells the host what the contract's `failure` cannot hold, and returns its code."""
        return self.code


class StoreError(Exception):
    """The store rejected a statement. `kind` is "constraint", "invalid", "denied" or "too-large"."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind = kind
        self.message = message


# The low 62 bits of an id, and all 64 bits of an integer.
# The bits of an id that its number and its random bits share.
_SHARED_BITS = 57
# The highest number of an id: its length must fit into 5 bits.
_ID_NUMBER_MAX = (1 << 31) - 1


class Caller:
    """Who made a call, as the host has verified. In tests: `Caller("ada", roles=["admin"])` or `Caller(machine="venue/1")`;
    `Caller()` is anonymous."""

    def __init__(self, principal="", kind=None, roles=(), claims=(), *, machine=None):
        # The host passes a machine with a name and the kind "anonymous", which no client can have.
        if principal and kind in ("anonymous", "machine") and principal.startswith(_MACHINE):
            machine = principal.removeprefix(_MACHINE)
        #: The name of the machine that calls; None for a client.
        self.machine = machine
        #: The caller's name: for a machine, "machine:" and its name. Empty if the caller is anonymous.
        self.principal = _MACHINE + machine if machine else principal
        #: How the caller proved its name: "anonymous", "certificate", "token" or "machine".
        self.kind = "machine" if machine else kind or ("token" if principal else "anonymous")
        #: The caller's roles on this machine, sorted.
        self.roles = tuple(sorted(roles))
        #: The claims of the caller's token that the operator chose to pass: texts by their names.
        self.claims = dict(claims)

    def is_anonymous(self):
        """Whether the caller has not proved a name."""
        return self.kind == "anonymous"

    def has_role(self, role):
        """Whether the caller has the role with exactly this name. No role includes another one here, not even "admin"."""
        return role in self.roles

    def require_role(self, role):
        """Raises `Failure` unless the caller has this role: UNAUTHENTICATED if it is anonymous, else PERMISSION_DENIED."""
        if self.has_role(role):
            return
        if self.is_anonymous():
            raise Failure("UNAUTHENTICATED", f"this call needs the role {role}, and the caller is anonymous")
        raise Failure("PERMISSION_DENIED", f"this call needs the role {role}, which {self.principal} does not have")


class Context:
    """The context of a log entry: the same on every replica."""

    def __init__(self, index, time_us, entropy, caller=None):
        #: Index of the entry in the machine's log.
        self.index = index
        #: Microseconds since the Unix epoch; never smaller than an earlier entry's. A read has the present time.
        self.time_us = time_us
        #: Two 64-bit integers, which are the only source of randomness. They reveal all ids and random values of the call.
        self.entropy = entropy
        self._caller = caller
        self._ids_drawn = 0

    def caller(self):
        """Who made this write or read: a `Caller`."""
        return self._caller or Caller()

    def require_role(self, role):
        """Raises `Failure` unless the caller has this role; see `Caller.require_role`."""
        self.caller().require_role(role)

    def now(self):
        """The entry's time as an aware `datetime` in UTC."""
        epoch = datetime.datetime(1970, 1, 1, tzinfo=datetime.timezone.utc)
        return epoch + datetime.timedelta(microseconds=self.time_us)

    def ids(self):
        """Generates an endless sequence of ids for this entry: UUIDs of version 7, as text. All sequences of a context
        share one counter, so each `next(context.ids())` is a new id.

        The head is the time (48 bits of milliseconds, 12 bits of 1/4,096 milliseconds). The last 62 bits begin with the
        number of the id within the entry, after 5 bits for its length, and the rest is random. So the ids of an entry
        ascend, and none reveals another.
        """
        milliseconds = (self.time_us // 1_000) & ((1 << 48) - 1)
        fraction = self.time_us % 1_000 * 4_096 // 1_000
        head = milliseconds << 16 | 7 << 12 | fraction
        high, low = self.entropy
        while True:
            number = min(self._ids_drawn, _ID_NUMBER_MAX)
            length = number.bit_length()
            random_bits = _SHARED_BITS - length
            digest = hashlib.shake_128(b"id %d %d %d" % (high, low, self._ids_drawn)).digest(8)
            tail = length << _SHARED_BITS | number << random_bits | int.from_bytes(digest, "big") >> (64 - random_bits)
            self._ids_drawn += 1
            digits = f"{head:016x}{1 << 63 | tail:016x}"
            yield "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


class Store:
    """SQLite. Parameters are None, int, float, str or bytes (and bool, as 0 or 1), in the order of the `?`.

    Writes and migrations can also emit events, set alarms and make calls, which are undone like rows. A topic or a name has 1 to
    256 bytes and no control characters. The host ends a call that breaks a rule; `wit/machine.wit` has all of them.
    """

    def execute(self, sql, *params):
        """Runs one statement, and returns the number of rows it changed. Raises `StoreError`."""
        raise NotImplementedError

    def rows(self, sql, *params):
        """Runs one statement that returns rows: the names of its columns, and a list of tuples."""
        raise NotImplementedError

    def query(self, sql, *params):
        """All rows, each a tuple."""
        return self.rows(sql, *params)[1]

    def dicts(self, sql, *params):
        """All rows, each a dict with the column names as keys. Raises `StoreError` if two columns have one name."""
        columns, rows = self.rows(sql, *params)
        if len(set(columns)) < len(columns):
            name = next(name for name in columns if columns.count(name) > 1)
            advice = "select only one, name the others with AS, or use store.rows"
            raise StoreError("invalid", f"several columns have the name {name}: {advice}")
        return [dict(zip(columns, row)) for row in rows]

    def first(self, sql, *params):
        """The first row as a tuple; None if there is none. A SELECT without a LIMIT gets `LIMIT 1`."""
        rows = self.query(limited(sql), *params)
        return rows[0] if rows else None

    def emit(self, topic, payload=b""):
        """Emits an event of at most 1 MiB for those who watch `topic`. For a subscription, use `Method.emit`."""
        raise NotImplementedError

    def follow(self, topic, other):
        """Like `Method.follow`, with full topics."""
        raise NotImplementedError

    def unfollow(self, topic, other):
        """Like `Method.unfollow`, with full topics."""
        raise NotImplementedError

    def recheck(self, topic):
        """Like `Method.recheck`, with a full topic."""
        self.unfollow(topic, RECHECK)

    def set_alarm(self, name, at_us, payload=b""):
        """Sets an alarm for `at_us`, in microseconds since the Unix epoch, or replaces the one with this name. The payload has
        at most 64 KiB."""
        raise NotImplementedError

    def cancel_alarm(self, name):
        """Removes the alarm with this name, if there is one."""
        raise NotImplementedError

    def setting(self, name: str) -> str | None:
        """The value that an operator has set for this machine; None if there is none. Also in reads."""
        raise NotImplementedError

    def http(
        self,
        url: str,
        *,
        method: str | None = None,
        headers: Mapping[str, str | Secret] | None = None,
        body: bytes | str | None = None,
        json: object = None,
        timeout_ms: int = 0,
        retry: Retry | None = None,
        then: Callback[HttpResult] | Callback[HttpPart] | None = None,
        name: str | None = None,
    ) -> None:
        """Sends a request once this write has succeeded: at least once, and always with the same header Idempotency-Key.

        The method is by default POST if there is a `body` or `json` (at most 1 MiB), and otherwise GET. The server may be silent for
        `timeout_ms`: by default 30 s, and at most 5 minutes. `then` asks for the result: `paid.with_value(order)`. A `name` of
        1 to 256 bytes is for `cancellation.cancel_call`, and the server does not get it."""
        if name is not None:
            headers = {**(headers or {}), calls.NAME_HEADER: checked("the name", name, str)}
        if isinstance(then, Callback) and then.handler.takes_parts:
            headers = {**(headers or {}), calls.PARTS_HEADER: "true"}
        self.send_request(host_request(url, method, headers, body, json, timeout_ms, retry), calls.host_callback(then, None))

    def drop_machine(self, machine: str, *, then: Callback[CallResult[Any]] | None = None) -> None:
        """Drops a machine with its data, after this machine's earlier calls of it. It needs the permission `drop`. `then` asks
        for the result, for a handler with `@module.on_reply(DROP_MACHINE)`."""
        DROP_MACHINE.call(self, machine, {}, then=then)

    def end_logins(self, user: str) -> None:
        """Ends all logins of the user with this principal in the machine's project, once this write has succeeded. The user can
        sign in again."""
        self.http(calls.END_LOGINS_URL, method="POST", body=checked("the user", user, str))

    def use_file(self, function: str, file_id: str, *more: bool) -> list[Any]:
        """For `telegraft.files`. Returns the values of the result, and none if there is no such file."""
        raise NotImplementedError

    def use_replies(self, function: str, *arguments: Any) -> None:
        """For `telegraft.replies`."""
        raise NotImplementedError

    def use_continuity(self, function: str) -> int:
        """For `telegraft.continuity`."""
        raise NotImplementedError

    def use_tokens(self) -> str | None:
        """For `telegraft.tokens`. None in a read."""
        raise NotImplementedError

    def use_cancellation(self, name: str) -> None:
        """For `telegraft.cancellation`."""
        raise NotImplementedError

    def send_request(self, request, callback):
        """For `http`."""
        raise NotImplementedError

    def send_write(self, machine, path, request, callback):
        """For `Write.call`."""
        raise NotImplementedError


class Module:
    """A state machine: a function for each method of its service, and the migrations of its tables.

    `migrations` are functions that take a `Store`: the first creates the tables of schema version 1 in an empty store, the
    second migrates from 1 to 2, and so on. The module's schema version is the number of migrations. An element can also be a
    pair: the migration, and a function that undoes it for a rollback to the version before. Or it is a `Migration`, which can
    also have a name and backfills.
    """

    def __init__(self, migrations):
        # Generated by `telegraft module build` from telegraft.toml and the .proto file.
        import telegraft_description as description

        self.name = description.NAME
        self.version = description.VERSION
        self.service = description.SERVICE
        self.schema = len(migrations)
        self._migrations = [as_migration(step) for step in migrations]
        backfills.check_backfills(self._migrations)
        check_names(self._migrations)
        #: Whether the module can migrate its data back. Read during the build: hosts ask only such a module.
        self.is_reversible = any(step.down for step in self._migrations)
        self._methods = codec.methods_of(description.SERVICE)
        self._handlers = {}
        self._streams = {method.path: streams.StreamFunctions(method) for method in self._methods if method.runs_in_steps}
        self._on_alarm = None
        #: Each `Handler` of results, by its name.
        self.result_handlers = {}
        self.tracker = stacks.Tracker()
        #: Writes a line to the host's log: takes a level ("debug", "info", "warn", "error") and a text.
        self.log = lambda level, message: None

    def command(self, handler=None, *, method=None):
        """Decorator: the function implements the command of its name (`create_poll` is CreatePoll). It takes the store, the
        context and the request, and returns the reply's fields as a dict (None: all unset) or raises `Failure`.

        If the method streams, the function runs for each request. It takes a `Responder` before the request, and returns nothing.

        Where two services have a method of one name, say which is meant: `@module.command(method="Users/Create")`."""
        return self._register(handler, method, is_query=False)

    def query(self, handler=None, *, method=None):
        """Decorator: the function implements the query of its name, which the .proto must mark with
        `option idempotency_level = NO_SIDE_EFFECTS`. Like `command`, but the store rejects writes.

        A subscription is a query too. Its function returns what the subscriber gets: `{"keys": […], "prefixes": […]}`."""
        return self._register(handler, method, is_query=True)

    def on_end(self, handler=None, *, method=None):
        """Decorator: the function runs when the client of a stream has sent its last request (`end_upload` is for Upload). It takes
        the store, the context and a `Responder`. It is a write if the method is one."""
        return self._register_step(handler, method, streams.END, "end")

    def on_poll(self, handler=None, *, method=None):
        """Decorator: the function runs as a read while a stream polls (`poll_watch` is for Watch); see `Responder.poll`. It takes the
        store, the context and a `Responder`."""
        return self._register_step(handler, method, streams.POLL, "poll")

    def on_alarm(self, handler):
        """Decorator: the function runs as a write when an alarm fires. It takes the store, the context and the alarm, which
        has `name`, `payload`, `at_us` and `failures`. If it raises, the alarm fires again later."""
        if self._on_alarm:
            raise LookupError(f"alarms have two functions: {handler.__name__} is the second")
        self._on_alarm = handler
        return handler

    @overload
    def on_response(self, function: Callable[[Any, Any, Value, HttpResult], object], /) -> Handler[Value, HttpResult]: ...

    @overload
    def on_response(
        self, *, name: str
    ) -> Callable[[Callable[[Any, Any, Value, HttpResult], object]], Handler[Value, HttpResult]]: ...

    def on_response(self, function=None, /, *, name=None):
        """Decorator: the function runs as a write when an HTTP call that has named it ends. It takes the store, the context, the
        call's value and an `HttpResult`. If it raises, it runs again later, like an alarm.

        Pending calls find it by its name. After renaming it, keep the old one: `@module.on_response(name="paid")`."""
        register = functools.partial(self._register_result, name=name, write=None)
        return register(function) if function else register

    @overload
    def on_part(self, function: Callable[[Any, Any, Value, HttpPart], object], /) -> Handler[Value, HttpPart]: ...

    @overload
    def on_part(self, *, name: str) -> Callable[[Callable[[Any, Any, Value, HttpPart], object]], Handler[Value, HttpPart]]: ...

    def on_part(self, function=None, /, *, name=None):
        """Decorator: like `on_response`, but the function gets the response while it arrives, each `HttpPart` in a write of its own.
        Exactly one part, the last, has a `result`. If the function raises on an earlier one, the call ends with the error ABORTED."""
        register = functools.partial(self._register_result, name=name, write=None, takes_parts=True)
        return register(function) if function else register

    def on_reply(
        self, method: Write[Any, Reply], /, *, name: str | None = None
    ) -> Callable[[Callable[[Any, Any, Value, CallResult[Reply]], object]], Handler[Value, CallResult[Reply]]]:
        """Decorator, as in `@module.on_reply(Polls.Vote)`: like `on_response`, for calls of a machine's method. The function gets
        a `CallResult`."""
        return functools.partial(self._register_result, name=name, write=checked("the method of on_reply", method, Write))

    def _register_result(self, function, name, write, takes_parts=False):
        handler = Handler(function, name or function.__name__, write, takes_parts)
        if self.result_handlers.setdefault(handler.name, handler) is not handler:
            raise LookupError(f"two handlers have the name {handler.name}")
        return handler

    def _register(self, handler, name, is_query):
        if handler is None:
            return functools.partial(self._register, name=name, is_query=is_query)
        kind = "query" if is_query else "command"
        method = self._method_of(handler, kind, name)
        if method.is_stream and not is_query:
            raise LookupError(f"{handler.__name__} is a command, but {method.short} streams its replies: use @module.query")
        if method.is_query != is_query:
            marked = "marks it" if method.is_query else "does not mark it"
            raise LookupError(f"{handler.__name__} is a {kind}, but the .proto {marked} NO_SIDE_EFFECTS")
        if method.path in self._handlers:
            raise LookupError(f"{method.short} has two functions: {handler.__name__} is the second")
        if method.runs_in_steps:
            self._streams[method.path].add(streams.MESSAGE, handler)
        else:
            self._handlers[method.path] = method, handler
        return handler

    def _register_step(self, handler, name, kind, word):
        if handler is None:
            return functools.partial(self._register_step, name=name, kind=kind, word=word)
        method = self._method_of(handler, f"on_{word}", name, prefix=f"{word}_")
        if not method.runs_in_steps:
            form = "a subscription" if method.is_stream else "unary"
            raise LookupError(f"{handler.__name__} would never run, because {method.short} is {form}")
        self._streams[method.path].add(kind, handler)
        return handler

    def _method_of(self, handler, decorator, name, prefix=""):
        """The method with this name, or else the one that is named like the function without its prefix."""
        found = self._named(name) if name else self._like(handler.__name__.removeprefix(prefix))
        if len(found) > 1:
            services = " and ".join(self._qualified_name(method).partition("/")[0] for method in found)
            advice = f'name the method, as in @module.{decorator}(method="{self._qualified_name(found[0])}")'
            raise LookupError(f"{handler.__name__}: {services} both have {found[0].name}; {advice}")
        if not found:
            raise LookupError(f"the service has no method for {name or handler.__name__}: its methods are {self._listing()}")
        return found[0]

    def _named(self, name):
        """The methods with this name: "CreatePoll", "Polls/CreatePoll" or "poll.v1.Polls/CreatePoll"."""
        return [method for method in self._methods if name in (method.name, method.short, method.path)]

    def _like(self, function):
        """The methods that a function of this name can implement, however they write their capitals."""
        plain = function.replace("_", "").lower()
        return [method for method in self._methods if method.name.replace("_", "").lower() == plain]

    def _qualified_name(self, method):
        """A method's name with its service, and also with its package if two packages have both names."""
        return method.short if len(self._named(method.short)) == 1 else method.path

    def _listing(self):
        return ", ".join(map(self._qualified_name, self._methods))

    def method(self, name):
        """The method of this name ("CreatePoll", or "Polls/CreatePoll"). Raises LookupError if there is not exactly one."""
        found = self._named(name)
        if len(found) != 1:
            problem = "several methods" if found else "no method"
            raise LookupError(f"the service has {problem} {name}: its methods are {self._listing()}")
        return found[0]

    def check(self):
        """Raises LookupError if a method of the service has no function, and TypeError if the value of a handler cannot be
        stored. Called during the build."""
        for handler in self.result_handlers.values():
            _ = handler.form
        implemented = {*self._handlers, *(path for path, stream in self._streams.items() if streams.MESSAGE in stream.by_kind)}
        missing = [method for method in self._methods if method.path not in implemented]
        if missing:
            names = ", ".join(it.name if len(self._named(it.name)) == 1 else self._qualified_name(it) for it in missing)
            raise LookupError(f"no function for {names}: define it with @module.command or @module.query")

    def functions(self):
        """The author's functions that the module calls."""
        found = [self._on_alarm, *(function for _, function in self._handlers.values())]
        found += [function for stream in self._streams.values() for function in stream.by_kind.values()]
        found += [function for step in self._migrations for function in (step.up, step.down, *(it.run for it in step.backfills))]
        return [*filter(None, found), *(handler.function for handler in self.result_handlers.values())]

    def init(self, store, context, from_schema):
        """Migrates the tables from `from_schema` (None: the store is empty) to this module's schema."""
        return self._guarded(lambda: self._migrate(store, context, from_schema))

    def downgrade(self, store, context, to_schema):
        """Migrates the tables back from this module's schema to an earlier one."""
        return self._guarded(lambda: self._migrate_back(store, context, to_schema))

    def apply(self, store, context, path, request):
        """Applies one command, bytes in and bytes out; raises only `Failure`."""
        return self._guarded(lambda: self._answer(False, store, context, path, request))

    def read(self, store, context, path, request):
        """Answers one query, bytes in and bytes out; raises only `Failure`."""
        return self._guarded(lambda: self._answer(True, store, context, path, request))

    def _backfills_of(self, migration, store, context):
        return migration.backfills and backfills.Backfills(migration.backfills, store, context, self.tracker.enter)

    def _migrate(self, store, context, from_schema):
        applied_count = from_schema or 0
        records = MigrationRecords(store, self.name, self._migrations)
        order = records.run_order(applied_count)
        for place, migration in enumerate(order):
            if place < applied_count:
                # A migration may have got its name after it ran.
                records.add(place + 1, migration)
                continue
            if place > 0 and (earlier := self._backfills_of(order[place - 1], store, context)):
                earlier.finish()
            records.add(place + 1, migration)
            self.tracker.enter(migration.up)
            migration.up(store)
            if own := self._backfills_of(migration, store, context):
                own.start()

    def _unfinished_backfills(self, store, context):
        """The backfills of the migration that this machine has run last."""
        order = MigrationRecords(store, self.name, self._migrations).run_order(self.schema)
        return order and self._backfills_of(order[-1], store, context)

    def _migrate_back(self, store, context, to_schema):
        if not 1 <= to_schema < self.schema:
            problem = f"a downgrade goes from schema {self.schema} to an earlier one, not to schema {to_schema}"
            raise Failure("FAILED_PRECONDITION", problem)
        records = MigrationRecords(store, self.name, self._migrations)
        order = records.run_order(self.schema)
        for schema in range(self.schema, to_schema, -1):
            down = order[schema - 1].down
            if down is None:
                raise Failure("FAILED_PRECONDITION", f"there is no downgrade from schema {schema} to schema {schema - 1}")
            self.tracker.enter(down)
            down(store)
            if own := self._backfills_of(order[schema - 1], store, context):
                own.abandon()
        records.remove_after(to_schema)

    def _answer(self, is_query, store, context, path, request):
        if path == ON_ALARM and not is_query:
            alarm = codec.decode(codec.Alarm, request)
            if alarm.name == backfills.ALARM and (own := self._unfinished_backfills(store, context)):
                own.on_alarm(alarm.failures)
                return b""
            if self._on_alarm:
                self.tracker.enter(self._on_alarm)
                self._on_alarm(store, context, alarm)
                return b""
            raise Failure("UNIMPLEMENTED", f"module {self.name} has no function for alarms: mark one with @module.on_alarm")
        if path == ON_RESULT and not is_query:
            self._take_result(store, context, codec.decode(codec.Result, request))
            return b""
        method, handler = self._handlers.get(path, (None, None))
        if method is None or method.is_query != is_query:
            if path == ON_STREAM:
                return self._run_step(is_query, store, context, codec.decode(codec.StreamStep, request))
            kind = "queries" if is_query else "commands"
            raise Failure("UNIMPLEMENTED", f'module {self.name} has no method "{path[:128]}" among its {kind}')
        self.tracker.enter(handler)
        try:
            request = codec.decode(method.request, request)
        except codec.Malformed as error:
            raise Failure("INVALID_ARGUMENT", f"the request is malformed: {error}") from None
        reply = handler(store, context, request)
        if reply is codec.NO_REPLY:
            return b""
        try:
            encoded = codec.encode(codec.Selection if method.is_stream else method.reply, reply or {})
        except Exception as error:
            self.tracker.note_origin(error, handler)
            raise
        if len(encoded) > _SHORT_REPLY_BYTES:
            self.tracker.long_reply()
        return encoded

    def _run_step(self, is_query, store, context, step):
        stream = self._streams.get(step.method)
        if stream is None or stream.is_query(step.kind) != is_query:
            kind = "queries" if is_query else "commands"
            raise Failure("UNIMPLEMENTED", f'module {self.name} has no stream "{step.method[:128]}" among its {kind}')
        self.tracker.enter(stream.by_kind.get(step.kind))
        try:
            requests = [codec.decode(stream.method.request, step.message)] if step.kind == streams.MESSAGE else []
        except codec.Malformed as error:
            raise Failure("INVALID_ARGUMENT", f"the request is malformed: {error}") from None
        return stream.run(store, context, step, requests)

    def _take_result(self, store, context, result):
        handler = self.result_handlers.get(result.handler)
        if handler is None:
            raise Failure("UNIMPLEMENTED", f'module {self.name} has no handler "{result.handler}" for the result of a call')
        self.tracker.enter(handler.function)
        handler.run(store, context, result)

    def _guarded(self, run):
        try:
            return run()
        except Failure:
            raise
        except StoreError as error:
            self.log("error", stacks.described(error))
            if error.kind == "too-large":
                raise Failure("RESOURCE_EXHAUSTED", f"too large for the store: {error.message}") from error
            # Entries are applied sequentially, so a violated constraint or an invalid statement is
            # a bug of the module, never a race.
            raise Failure("INTERNAL", f"the store refused: {error}") from error
        except BaseException as error:  # SystemExit too: leaving the interpreter would be a trap without a message.
            if isinstance(error, MemoryError):
                self.tracker.out_of_memory()
            self.log("error", stacks.described(error))
            # The text of any other exception may contain data that is not the caller's, or an object's address.
            what = type(error).__name__ + (f": {error}" if isinstance(error, stacks.Explained) else "")
            raise Failure("INTERNAL", f"the module failed with {what}") from error
