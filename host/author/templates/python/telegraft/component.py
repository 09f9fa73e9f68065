"""The module's interface to the host: the exports of its WIT world, and the host's store as a `Store`.

Imported only inside the component, where the bindings (`wit_world`) exist.
"""

import importlib
import io
import sys

import componentize_py_types
import telegraft_description
from wit_world import exports
from wit_world.exports.machine import Description
from wit_world.imports import alarms, events, log, store, types

from . import Caller, Context, Failure, Store, StoreError

project = importlib.import_module(telegraft_description.MAIN)

_ERROR_KINDS = {
    store.Error_Constraint: "constraint",
    store.Error_Invalid: "invalid",
    store.Error_Denied: "denied",
    store.Error_TooLarge: "too-large",
}

_NULL = store.Value_Null()


def _value(param):
    if isinstance(param, str):
        return store.Value_Text(param)
    if isinstance(param, int):
        if not -(1 << 63) <= param < 1 << 63:
            raise StoreError("invalid", f"the parameter {param} is beyond SQLite's integers, which have 64 bits")
        return store.Value_Integer(int(param))
    if param is None:
        return _NULL
    if isinstance(param, float):
        return store.Value_Real(param)
    if isinstance(param, (bytes, bytearray, memoryview)):
        return store.Value_Blob(bytes(param))
    raise StoreError("invalid", f"a parameter is a {type(param).__name__}: want None, int, float, str or bytes")


def _store_error(error):
    return StoreError(_ERROR_KINDS[type(error.value)], error.value.value)


def _checked(value, kind):
    """The value. The bindings would trap without a message if it had another type."""
    if not isinstance(value, kind):
        raise TypeError(f"a value is a {type(value).__name__}: want {kind.__name__}")
    return value


class HostStore(Store):
    """The host's store."""

    def execute(self, sql, *params):
        try:
            return store.execute(sql, [_value(param) for param in params])
        except componentize_py_types.Err as error:
            raise _store_error(error) from None

    def rows(self, sql, *params):
        try:
            found = store.query(sql, [_value(param) for param in params])
        except componentize_py_types.Err as error:
            raise _store_error(error) from None
        values = [None if value.__class__ is store.Value_Null else value.value for value in found.values]
        width = len(found.columns)
        return found.columns, [tuple(values[at : at + width]) for at in range(0, len(values), width or 1)]

    def emit(self, topic, payload=b""):
        events.emit(_checked(topic, str), _checked(payload, bytes))

    def follow(self, topic, other):
        events.follow(_checked(topic, str), _checked(other, str))

    def unfollow(self, topic, other):
        events.unfollow(_checked(topic, str), _checked(other, str))

    def set_alarm(self, name, at_us, payload=b""):
        if not 0 <= _checked(at_us, int) < 1 << 64:
            raise ValueError(f"the time {at_us} is not an unsigned integer of 64 bits")
        alarms.set(_checked(name, str), at_us, _checked(payload, bytes))

    def cancel_alarm(self, name):
        alarms.cancel(_checked(name, str))


def _log(level, message):
    log.write(log.Level[level.upper()], message)


def _answer_with(answer, context, *arguments):
    who = context.caller
    caller = who and Caller(who.principal, who.kind.name.lower(), who.roles, who.claims)
    context = Context(context.index, context.time_us, context.entropy, caller)
    try:
        return answer(HostStore(), context, *arguments)
    except Failure as failure:
        code = types.FailureCode[failure.code]
        raise componentize_py_types.Err(types.Failure(code, failure.message)) from None


class Machine(exports.Machine):
    """The exported interface."""

    def describe(self):
        module = project.module
        return Description(module.name, module.version, module.schema, module.service)

    def init(self, ctx, from_schema):
        _answer_with(project.module.init, ctx, from_schema)

    def apply(self, ctx, method, command):
        return _answer_with(project.module.apply, ctx, method, command)

    def query(self, ctx, method, request):
        return _answer_with(project.module.read, ctx, method, request)


if project.module.is_reversible:

    class Downgrade(exports.Downgrade):
        """The interface that only such a module exports: the world is `reversible-state-machine`."""

        def downgrade(self, ctx, to_schema):
            _answer_with(project.module.downgrade, ctx, to_schema)


class _Lines(io.TextIOBase):
    """Redirects printed lines to the host's log: there is no standard output, and writing to it would be a trap."""

    def __init__(self, level):
        self._level = level
        self._rest = ""

    def write(self, text):
        *lines, self._rest = (self._rest + text).split("\n")
        for line in lines:
            _log(self._level, line)
        return len(text)


project.module.log = _log
# Runs at build time, so that a missing function fails the build.
project.module.check()
# No code runs between here and the first call; the log is available only during calls.
sys.stdout, sys.stderr = _Lines("info"), _Lines("warn")
