"""Describes exceptions and stacks for the log: the innermost frame first, so that it survives if a host cuts the text.

This does not use `traceback`, which opens source files; there are none in a component.
"""

import functools
import itertools
import os
import sys
from types import CodeType, FrameType

# Hosts take 4 KiB for one line of the log. These maxima keep an exception with one cause below that.
_TEXT_MAX = 1_000
_FRAMES_MAX = 20
_CAUSES_MAX = 3

# A running stack of up to this many frames keeps its repetitions.
_SHORT = 4

_LIBRARY = os.path.dirname(__file__) + os.sep


class Explained(Exception):
    """An error whose text is the library's own, and has none of the module's data. So the caller may see it."""


def _shown(file: str) -> str | None:
    """A file's path within the project, the packages or Python's library. None for files that say nothing to authors."""
    if not file.startswith(("/", "<")):
        return file
    if file.startswith((_LIBRARY, "<frozen importlib")) or file.endswith("importlib/__init__.py"):
        return None
    return _within_path(file)


@functools.cache
def _within_path(file: str) -> str:
    # Imports ignore what is no text in `sys.path`, such as a `Path`.
    folders = [folder + os.sep for folder in sys.path if isinstance(folder, str) and folder]
    return file.removeprefix(max(filter(file.startswith, folders), key=len, default=""))


def place(code: CodeType, line: int) -> str | None:
    """A line of a stack; None for a file that says nothing to authors."""
    file = _shown(code.co_filename)
    if not file:
        return None
    text = f"  {file}:{line} in {code.co_name}"
    # The bindings would trap at a name that has no UTF-8.
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def _lines(places: list[str | None]) -> list[str]:
    """The places of a stack, without repetitions and without the middle of a deep one."""
    lines = []
    for text, repeated in itertools.groupby(filter(None, places)):
        count = len(list(repeated))
        lines.append(text if count == 1 else f"{text} ({count} times)")
    if len(lines) > _FRAMES_MAX:
        half = _FRAMES_MAX // 2
        lines[half:-half] = [f"  ... {len(lines) - _FRAMES_MAX} more"]
    return lines


def stack(frame: FrameType, outside: dict[str, object]) -> str:
    """The innermost frames of a running stack, up to the first one that has the globals `outside`."""
    places: list[str | None] = []
    outer: FrameType | None = frame
    while outer and outer.f_globals is not outside and len(places) < _FRAMES_MAX:
        places.append(place(outer.f_code, outer.f_lineno))
        outer = outer.f_back
    if len(places) <= _SHORT and None not in places:
        # Ordinary calls report such stacks, so they take the shortest way.
        return "\n".join(filter(None, places))
    is_cut = outer and outer.f_globals is not outside
    return "\n".join(_lines(places)) + ("\n  ... more" if is_cut else "")


def described(error: BaseException) -> str:
    """An exception with its stack, its notes and its causes."""
    lines: list[str] = []
    for _ in range(1 + _CAUSES_MAX):
        lines.append(f"{'caused by ' if lines else ''}{type(error).__name__}: {_text(error)[:_TEXT_MAX]}")
        places, step = [], error.__traceback__
        while step:
            places.append(place(step.tb_frame.f_code, step.tb_lineno))
            step = step.tb_next
        if isinstance(error, SyntaxError) and error.filename:
            places.append(f"  {_shown(error.filename)}:{error.lineno}")
        lines += _lines(places[::-1]) + [str(note) for note in getattr(error, "__notes__", ())] + _advice(error)
        cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
        if cause is None:
            break
        error = cause
    return "\n".join(lines)


def code_of(function: object) -> CodeType | None:
    """The code of a function, without its decorators."""
    while hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    return getattr(function, "__code__", None)


class Tracker:
    """Is told what a module runs. This one serves in tests; on a host it is a `positions.Reporter`."""

    def enter(self, function: object) -> None:
        """A function of the author's is next."""

    def out_of_memory(self) -> None:
        """A MemoryError is about to be described."""

    def long_reply(self) -> None:
        """The function's reply may exceed a limit."""

    def last_place(self, function: object) -> str | None:
        """The line at which the function has returned, or else its first one."""
        code = code_of(function)
        return place(code, code.co_firstlineno) if code else None

    def note_origin(self, error: BaseException, function: object) -> None:
        """Names the function that has returned a wrong value, because its frame is gone."""
        if origin := self.last_place(function):
            vars(error).setdefault("__notes__", []).append(f"{origin}, which returned this reply")


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 (the author's code may raise anything)
        return "(its __str__ fails)"


def _advice(error: BaseException) -> list[str]:
    """What to do about errors of Python's library whose cause is that there is no operating system."""
    if type(error) is MemoryError:
        return ["A call has only the memory that its machine's limit memory_bytes allows."]
    if type(error).__name__ == "ZoneInfoNotFoundError" and "tzdata" not in sys.modules:
        return ["The system's time zones are not available in a module: add tzdata to requirements.txt."]
    if type(error) is LookupError and _text(error).startswith("unknown encoding"):
        return ['A module has only the encodings that its build has used: call "".encode(NAME) at the top of the file.']
    return []
