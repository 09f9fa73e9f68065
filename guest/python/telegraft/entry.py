"""Makes Python's clocks and random sources give the time and the entropy of the running entry, on a host and in tests.

Importing this file replaces them for the whole process. Outside of a call, and on other threads, they work as usual.
The import also chooses the source of time zones.
"""

import _thread
import datetime
import functools
import gc
import hashlib
import os
import random
import struct
import sys
import time
from collections.abc import Callable
from typing import Any

from .zones import use_packaged_zones

Function = Callable[..., Any]

# As many words as one block of SHAKE-128 has.
_WORDS = struct.Struct("<21Q")


class Entry:
    """The time and the random bytes of one call."""

    def __init__(self, index: int, time_us: int, entropy: tuple[int, int], is_read: bool) -> None:
        self.time_us, self.is_read = time_us, is_read
        # On hosts before 0.7.0, a read has the entropy of the newest write, and must not draw its values again.
        self._seed = (index, time_us, *entropy, is_read)
        self._draws = 0
        self._spare_words: list[int] = []

    def draw(self, size: int) -> bytes:
        """The next random bytes."""
        if size < 0:
            raise ValueError("negative argument not allowed")
        self._draws += 1
        return hashlib.shake_128(b"%d %d %d %d %d %d" % (*self._seed, self._draws)).digest(size)

    def draw_bits(self, count: int) -> int:
        """A number of so many random bits. Small numbers share one hash, which costs much more fuel than each of them."""
        if count < 0:
            raise ValueError("number of bits must be non-negative")
        if count > 64:
            return int.from_bytes(self.draw((count + 7) // 8), "big") >> (-count % 8)
        if not self._spare_words:
            self._spare_words = list(_WORDS.unpack(self.draw(_WORDS.size)))
        return self._spare_words.pop() >> (64 - count)


class _Running(_thread._local):
    #: The entry of the call that this thread runs; None outside of calls.
    entry: Entry | None = None


running = _Running()

#: Each is told when a clock or a random source is used outside of a call, and which: "the clock" or "a random source".
observers: list[Callable[[str], None]] = []


def begin(index: int, time_us: int, entropy: tuple[int, int], is_read: bool) -> None:
    """Begins a call."""
    running.entry = Entry(index, time_us, entropy, is_read)
    if uuid := sys.modules.get("uuid"):
        # It would ask the system for an address and a time, and remember the time of the build or of an earlier test.
        vars(uuid).update(_UUID_STATE)


def end() -> None:
    """Ends the call."""
    running.entry = None


def _node() -> int:
    """A random node for `uuid1`, with the multicast bit that RFC 9562 demands of one."""
    return int.from_bytes(os.urandom(6), "big") | 1 << 40


_UUID_STATE = {
    "_GETTERS": [_node],
    "_generate_time_safe": None,
    **dict.fromkeys(["_node", "_last_timestamp", "_last_timestamp_v6", "_last_timestamp_v7"]),
}


def replace(replacements: list[tuple[object, object]]) -> None:
    """Puts the second of each pair in the place of the first, in every module that has imported it."""
    by_id = {id(old): new for old, new in replacements}
    for module in list(sys.modules.values()):
        if isinstance(module, type(sys)):
            # Not `vars`, which would load a lazy module.
            names = object.__getattribute__(module, "__dict__")
            names.update({name: by_id[id(value)] for name, value in names.items() if id(value) in by_id})


def replace_method(cls: type, name: str, method: object) -> None:
    """Replaces a method of a built-in class."""
    # Such a class refuses `setattr`, but the collector knows the dict behind its read-only view.
    (attributes,) = gc.get_referents(vars(cls))
    attributes[name] = method
    (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()


def _used_outside(source: str) -> None:
    for observer in observers:
        observer(source)


def _switching(original: Function, source: str, in_call: Function) -> Function:
    """A function that is `in_call`, with the entry as its first argument, during calls, and `original` otherwise."""

    @functools.wraps(original)
    def switch(*args: Any, **named: Any) -> Any:
        if entry := running.entry:
            return in_call(entry, *args, **named)
        _used_outside(source)
        return original(*args, **named)

    return switch


def _functions() -> list[tuple[object, object]]:
    """The replacements of the functions of `time` and `os`."""
    clocks = ["time", "monotonic", "perf_counter", "process_time", "thread_time", "clock_gettime"]
    table: list[tuple[object, list[str], str, Function]] = [
        (time, clocks, "the clock", lambda entry, *_: entry.time_us / 1e6),
        (time, [f"{name}_ns" for name in clocks], "the clock", lambda entry, *_: entry.time_us * 1_000),
        (os, ["urandom", "getrandom"], "a random source", lambda entry, size, flags=0: entry.draw(size)),
    ]
    found = [
        (original, _switching(original, source, in_call))
        for module, names, source, in_call in table
        for name in names
        if (original := getattr(module, name, None))
    ]

    def now_by_default(original: Function, position: int, now: Function) -> tuple[Function, Function]:
        @functools.wraps(original)
        def convert(*args: Any) -> Any:
            is_missing = len(args) >= position and args[position:] in ((), (None,))
            return original(*args[:position], now()) if is_missing else original(*args)

        return original, convert

    found += [now_by_default(function, 0, lambda: time.time()) for function in (time.gmtime, time.localtime, time.ctime)]
    found += [now_by_default(time.asctime, 0, lambda: time.localtime())]
    found += [now_by_default(time.strftime, 1, lambda: time.localtime())]
    # Like the originals, they must not become methods when a class has them as attributes, as `logging.Formatter` does.
    return [(original, staticmethod(function)) for original, function in found]


def _replace_now() -> None:
    """Replaces methods in the classes of `datetime` themselves. With subclasses, `type(x) is datetime` would be false."""

    def now(entry: Entry, cls: type[datetime.datetime], tz: datetime.tzinfo | None = None) -> datetime.datetime:
        return cls.fromtimestamp(entry.time_us / 1e6, tz)

    table: list[tuple[type, str, Function]] = [
        (datetime.datetime, "now", now),
        (datetime.datetime, "utcnow", lambda entry, cls: now(entry, cls, datetime.timezone.utc).replace(tzinfo=None)),
        (datetime.date, "today", lambda entry, cls: cls.fromtimestamp(entry.time_us / 1e6)),
    ]
    for cls, name, in_call in table:
        replace_method(cls, name, classmethod(_switching(vars(cls)[name], "the clock", in_call)))


# The generator behind the functions of `random`.
_SHARED: Any = vars(random)["_inst"]

# What `_seeded_in` of a generator is once it has a seed of the author's choice, for all calls.
_ALL_CALLS = object()


# What a generator does in a call that has chosen no seed for it. Its own algorithm, the Mersenne Twister, would let earlier
# values reveal later ones. All other methods draw through the first two.
_UNSEEDED_METHODS: dict[str, Function] = {
    "random": lambda generator, entry: entry.draw_bits(53) / (1 << 53),
    "getrandbits": lambda generator, entry, k: entry.draw_bits(k),
    "gauss": lambda generator, entry, mu=0.0, sigma=1.0: generator.normalvariate(mu, sigma),
}


def _follow_entries(generator: Any) -> None:
    """Has a generator without a seed of the author's choice take its values from the entry of each call."""

    def following(name: str) -> Function:
        method = getattr(type(generator), name)
        # `getstate`, and a subclass's own method, need a state. They get a new seed at their first use in each call.
        unseeded = _UNSEEDED_METHODS.get(name) if method is getattr(random.Random, name) else None

        @functools.wraps(method)
        def use(*args: Any, **named: Any) -> Any:
            if generator._seeded_in is not _ALL_CALLS:
                entry = running.entry
                if not entry:
                    _used_outside("a random source")
                elif generator._seeded_in is not entry:
                    if unseeded:
                        return unseeded(generator, entry, *args, **named)
                    random.Random.seed(generator, entry.draw_bits(256))
            return method(generator, *args, **named)

        return staticmethod(use)

    generator._seeded_in = None
    for name in *_UNSEEDED_METHODS, "getstate":
        setattr(generator, name, following(name))


def _generators() -> list[tuple[object, object]]:
    """Changes how generators are seeded, and returns the replacements of the functions of `random`."""
    original_seed, original_setstate = random.Random.seed, random.Random.setstate

    def chosen(generator: Any) -> None:
        # Any package may seed the shared generator at its import, so only a call can choose that one's seed.
        generator._seeded_in = running.entry or (None if generator is _SHARED else _ALL_CALLS)

    @functools.wraps(original_seed)
    def seed(self: Any, a: Any = None, version: int = 2) -> None:
        # Without a seed, the original would ask the system for one.
        original_seed(self, running.entry.draw_bits(256) if a is None and running.entry else a, version)
        if a is None:
            _follow_entries(self)
        else:
            chosen(self)

    @functools.wraps(original_setstate)
    def setstate(self: Any, state: Any) -> None:
        original_setstate(self, state)
        chosen(self)

    for method in seed, setstate:
        setattr(random.Random, method.__name__, method)
    _follow_entries(_SHARED)
    names = "random", "getrandbits", "gauss", "getstate", "seed", "setstate"
    return [(getattr(random, name), getattr(_SHARED, name)) for name in names]


replace(_functions() + _generators())
_replace_now()
use_packaged_zones()
