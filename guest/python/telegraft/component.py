"""The module's interface to the host: the exports of its WIT world, and the host's store as a `Store`.

Imported only inside the component, where the bindings (`wit_world`) exist.
"""

import contextlib
import functools
import gc
import io
import os
import sys

import componentize_py_runtime
import componentize_py_types
import telegraft_description
from wit_world.exports.telegraft import machine_v0_2 as exports
from wit_world.imports.telegraft.machine_v0_2 import alarms, calls, events, log, settings, store, types

from . import Caller, Context, Failure, Store, StoreError, codec, entry, loader, outputs, positions, snapshot
from .calls import writes

# Only in the world of a module that imports `telegraft.files`.
with contextlib.suppress(ImportError):
    from wit_world.imports.telegraft.machine_v0_2 import files

# Only in the world of a module that imports `telegraft.replies`, `telegraft.continuity` or `telegraft.tokens`.
with contextlib.suppress(ImportError):
    from wit_world.imports.telegraft.machine_v0_2 import continuity, replies, tokens

# Only in the world of a module that imports `telegraft.cancellation`.
with contextlib.suppress(ImportError):
    from wit_world.imports.telegraft.machine_v0_2 import cancellation

_ERROR_KINDS = {
    store.Error_Constraint: "constraint",
    store.Error_Invalid: "invalid",
    store.Error_Denied: "denied",
    store.Error_TooLarge: "too-large",
}

_LEVELS = {level.name.lower(): level for level in log.Level}


def _case(name, plain):
    """Replaces the class of a case of `store.value`. The bindings call it for each value of a result, and get the plain value:
    an object for each would triple the fuel of a large result. Parameters are still objects of it."""
    metaclass = type(name, (type,), {"__call__": staticmethod(plain)})
    setattr(store, name, metaclass(name, (), {"__slots__": ("value",)}))
    return getattr(store, name)


_NULL = object.__new__(_case("Value_Null", type(None)))
_INTEGER, _REAL = _case("Value_Integer", int), _case("Value_Real", float)
_TEXT, _BLOB = _case("Value_Text", str), _case("Value_Blob", bytes)


def _value(param):
    if isinstance(param, str):
        case, param = _TEXT, _checked(param, str)
    elif isinstance(param, int):
        if not -(1 << 63) <= param < 1 << 63:
            raise StoreError("invalid", f"the parameter {param} is beyond SQLite's integers, which have 64 bits")
        case, param = _INTEGER, int(param)
    elif param is None:
        return _NULL
    elif isinstance(param, float):
        case = _REAL
    elif isinstance(param, (bytes, bytearray, memoryview)):
        case, param = _BLOB, bytes(param)
    else:
        raise StoreError("invalid", f"a parameter is a {type(param).__name__}: want None, int, float, str or bytes")
    value = object.__new__(case)
    value.value = param
    return value


def _store_error(error):
    return StoreError(_ERROR_KINDS[type(error.value)], error.value.value)


def _checked(value, kind):
    """The value. The bindings would trap without a message if it had another type, or were a text without UTF-8."""
    if not isinstance(value, kind):
        raise TypeError(f"a value is a {type(value).__name__}: want {kind.__name__}")
    if kind is str and not value.isascii():
        value.encode()
    return value


class HostStore(Store):
    """The host's store, for one call."""

    @functools.cached_property
    def _tally(self):
        return outputs.Tally(entry.running.entry.is_read)

    def execute(self, sql, *params):
        try:
            return store.execute(_checked(sql, str), [_value(param) for param in params])
        except componentize_py_types.Err as error:
            raise _store_error(error) from None

    def rows(self, sql, *params):
        try:
            found = store.query(_checked(sql, str), [_value(param) for param in params])
        except componentize_py_types.Err as error:
            raise _store_error(error) from None
        # Each tuple takes one value for each column from the same iterator.
        return found.columns, list(zip(*[iter(found.values)] * len(found.columns)))

    def emit(self, topic, payload=b""):
        events.emit(_checked(topic, str), _checked(payload, bytes))
        _confirm(self._tally.event([topic], payload))

    def follow(self, topic, other):
        events.follow(_checked(topic, str), _checked(other, str))
        _confirm(self._tally.event([topic, other]))

    def unfollow(self, topic, other):
        events.unfollow(_checked(topic, str), _checked(other, str))
        _confirm(self._tally.event([topic, other]))

    def set_alarm(self, name, at_us, payload=b""):
        if not 0 <= _checked(at_us, int) < 1 << 64:
            raise ValueError(f"the time {at_us} is not an unsigned integer of 64 bits")
        alarms.set(_checked(name, str), at_us, _checked(payload, bytes))
        _confirm(self._tally.alarm(name, payload))

    def cancel_alarm(self, name):
        alarms.cancel(_checked(name, str))
        _confirm(self._tally.alarm(name))

    def setting(self, name):
        return settings.get(_checked(name, str))

    def use_file(self, function: str, file_id: str, *more: bool) -> list[object]:
        found = getattr(files, function)(_checked(file_id, str), *more)
        if isinstance(found, files.File):
            return [found.id, found.name, found.content_type, found.size, found.sha256, found.uploader]
        return [found] if found else []

    def use_replies(self, function: str, *arguments: object) -> None:
        if function == "set_status":
            code, details = arguments
            replies.set_status(code, [replies.Detail(_text(type_url), bytes(value)) for type_url, value in details])
        else:
            getattr(replies, function)(*arguments)

    def use_continuity(self, function: str) -> int:
        return getattr(continuity, function)()

    def use_tokens(self) -> str | None:
        return tokens.new_secret()

    def use_cancellation(self, name: str) -> None:
        cancellation.cancel_call(_checked(name, str))
        # A call's name has the rules of an alarm's.
        _confirm(self._tally.alarm(name))

    def send_request(self, request, callback):
        headers = [calls.Header(*header) for header in request.headers]
        retry = calls.Retry(*request.retry[:-1], list(request.retry.statuses))
        lowered = calls.HttpRequest(request.method, request.url, headers, request.body, request.timeout_ms, retry)
        calls.http(lowered, callback and calls.Callback(*callback))
        _confirm(self._tally.request(request, callback))

    def send_write(self, machine, path, request, callback):
        calls.write(machine, path, request, callback and calls.Callback(*callback))
        _confirm(self._tally.write(machine, path, request, callback))


def _confirm(refusal):
    """The host's functions for outputs have no result. After a refusal the next statement fails with its reason, so one is made
    while the author's line is still on the stack."""
    if refusal:
        try:
            store.select("SELECT 1 WHERE 0", [])
        except componentize_py_types.Err as error:
            raise _store_error(error) from None


def _text(value):
    """Any value as a text that the bindings accept."""
    return str(value).encode(errors="backslashreplace").decode()


def _log(level, message):
    if entry.running.entry:
        log.write(_LEVELS[level.lower()], _text(message))
    else:
        loader.notes.append(_text(message))


class _Lines(io.TextIOBase):
    """Redirects printed lines to the host's log, or to the output of the build."""

    def __init__(self, level):
        self._level = level
        self._rest = ""

    def write(self, text):
        *lines, self._rest = (self._rest + text).split("\n")
        for line in lines:
            _log(self._level, line)
        return len(text)

    def finish(self):
        if self._rest:
            self.write("\n")


_OUTPUTS = _Lines("info"), _Lines("warn")

_reporter = positions.Reporter(functools.partial(log.write, log.Level.DEBUG))


def _answer_with(answer, context, *arguments, is_read=False):
    # The entry does not end, because finalizers can run until the call has returned.
    entry.begin(context.index, context.time_us, context.entropy, is_read)
    who = context.caller
    caller = who and Caller(who.principal, who.kind.name.lower(), who.roles, who.claims)
    context = Context(context.index, context.time_us, context.entropy, caller)
    try:
        return answer(HostStore(), context, *arguments)
    except Failure as failure:
        code = types.FailureCode[failure._hand_over(HostStore())]
        raise componentize_py_types.Err(types.Failure(code, _text(failure.message))) from None
    finally:
        for output in _OUTPUTS:
            output.finish()


@exports.machine.guest
class Machine(exports.Machine):
    """The exported interface."""

    def describe(self):
        module = project.module
        return exports.machine.Description(module.name, module.version, module.schema, module.service)

    def init(self, ctx, from_schema):
        _answer_with(project.module.init, ctx, from_schema)

    def apply(self, ctx, method, command):
        return _answer_with(project.module.apply, ctx, method, command)

    def query(self, ctx, method, request):
        return _answer_with(project.module.read, ctx, method, request, is_read=True)


class _Downgrade:
    """The interface that only a module with a downgrade exports, in a world such as `reversible-state-machine`."""

    def downgrade(self, ctx, to_schema):
        _answer_with(project.module.downgrade, ctx, to_schema)


# The build guesses the world, and a wrong guess must succeed too. The build then runs again.
if hasattr(exports, "downgrade"):
    exports.downgrade.guest(_Downgrade)


def _rehearse(module):
    """Runs the library's part of a call, with stand-ins for the host and the author's functions; see `snapshot`."""

    def handler(store, context, request):
        _reporter.report()
        store.execute("", next(context.ids()), context.time_us, 0.5, b"", None)
        store.first("", "")
        return {"keys": ["key"]}

    def host(_function, _arguments):
        return componentize_py_types.Ok(store.Rows(["a", "b"], ["", 1]))

    # Like the author's files, it has a relative path.
    handler.__code__ = handler.__code__.replace(co_filename="rehearsal.py")
    messages = [message for method in module._methods for message in (method.request, method.reply)]
    messages += [message for write in writes.values() for message in (write.request, write.reply)]
    messages += [codec.Result] if module.result_handlers else []
    messages += [codec.StreamStep, codec.StreamStepResult] if module._streams else []
    snapshot.use_messages(message.DESCRIPTOR for message in (codec.Alarm, codec.Selection, *messages))
    _reporter.watch([handler, *module.functions()])
    module.tracker = _reporter
    context = types.Context(1, 1 << 50, (1 << 63, 1 << 63), types.Caller("", types.CallerKind.TOKEN, [], []))
    real = module._handlers, componentize_py_runtime.call_import
    componentize_py_runtime.call_import = host
    for is_query, call in (False, Machine().apply), (True, Machine().query):
        method = object.__new__(codec.Method)
        vars(method).update(is_query=is_query, is_stream=False, request=codec.Selection, reply=codec.Selection)
        module._handlers = {"": (method, handler)}
        for _ in range(snapshot.ROUNDS):
            call(context, "", b"")
    module._handlers, componentize_py_runtime.call_import = real
    entry.end()


def _tell_build(name, text):
    """Writes a file that `telegraft module build` reads."""
    with open(f"{os.path.dirname(telegraft_description.__file__)}/{name}", "w", encoding="utf-8") as file:
        file.write(_text(text))


# The rest runs during the build.
_standard_error = sys.stderr
sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__ = _OUTPUTS
try:
    project = loader.load(telegraft_description.MAIN)
    project.module.log = _log
    # A missing function fails the build.
    project.module.check()
    for _output in _OUTPUTS:
        _output.finish()
    # A collection empties CPython's lists of free objects, and the rehearsal fills them again.
    gc.collect()
    _rehearse(project.module)
except BaseException as _error:
    sys.stderr = _standard_error
    _tell_build("failure", loader.explained(_error))
    raise ImportError("the module's sources cannot be imported") from None
finally:
    _tell_build("notes", "".join(f"{note}\n" for note in loader.notes))

if project.module.is_reversible:
    # By this name, the build knows which world the module needs.
    Downgrade = _Downgrade

_reporter.begin()
snapshot.settle()
