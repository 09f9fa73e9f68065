"""Imports the module's sources and their packages during the build. Imported only in the component.

A call cannot import from files, so this also imports what functions would import when they run.
"""

import ast
import contextlib
import dis
import importlib
import os
import sys
import types
import warnings
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

import google.protobuf

from . import entry, positions, stacks, system

_LIBRARY = os.path.dirname(__file__)
_PROJECT = os.path.dirname(_LIBRARY)
_PACKAGES = google.protobuf.__file__.rsplit("/", 3)[0]

# What everyday functions import when they run, and `_collect_imports` does not find. The key is the module that has them.
_IMPORTED_LATE = {
    "builtins": "_strptime copy heapq linecache tokenize warnings",
    "encodings": ".ascii .cp1252 .idna .latin_1 .raw_unicode_escape .unicode_escape .utf_16 .utf_16_be .utf_16_le .utf_8_sig",
    "encodings.idna": "encodings.punycode",
    "dateutil.tz": "tzdata",
    "slugify": "unidecode text_unidecode",
    "zoneinfo": "tzdata importlib.resources",
    "importlib.resources": "importlib.readers importlib.resources._adapters",
}

# Lazy imports that only the start of Python and its command lines use, by module and name. They would enlarge every component.
_LEFT_LAZY = {("site", "pkgutil"), ("site", "traceback"), ("tokenize", "_colorize")}

#: What the build shows to the author.
notes: list[str] = []

# The imports in functions that have been loaded: the arguments of `__import__`, and the file if it is the author's.
_late_imports: list[tuple[str, str, tuple[str, ...], int, str | None]] = []


class NotImported(stacks.Explained, ModuleNotFoundError):
    """A call has imported something that the build has not."""


class _DuringTheBuild(PathFinder):
    """Finds source files, while there are files."""

    @classmethod
    def find_spec(cls, fullname: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        return None if entry.running.entry else super().find_spec(fullname, path, target)


class _Refusing:
    """The last finder."""

    @staticmethod
    def find_spec(name: str, path: Any = None, target: ModuleType | None = None) -> None:
        if entry.running.entry:
            advice = f"add `import {name}` at the top of a source file, so that the build includes it"
            raise NotImported(f"{name} is not available, because a call cannot import from files: {advice}", name=name)


def load(main: str) -> ModuleType:
    """Imports the module's main file, and all that its calls need."""
    zones = f"{_PACKAGES}/tzdata/zoneinfo"
    os.environ["PYTHONTZPATH"] = zones
    system.guard()
    sys.meta_path[sys.meta_path.index(PathFinder)] = _DuringTheBuild
    with _watching():
        module = importlib.import_module(main)
        _resolve_lazy_imports()
        _import_ahead()
        _resolve_lazy_imports()
    if paths := getattr(sys.modules.get("dateutil.tz.tz"), "TZPATHS", None):
        # Version 2 of dateutil does not read the variable.
        paths.insert(0, zones)
    for name in (sys.modules.keys() - {"google"}) & set(os.listdir(_PACKAGES)):
        system.keep_data(f"{_PACKAGES}/{name}")
    system.seal()
    sys.meta_path.append(_Refusing)
    return module


def explained(error: BaseException) -> str:
    """Why the import of the module's sources has failed, and what to do."""
    text = stacks.described(error)
    missing = error.name if type(error) is ModuleNotFoundError and str(error).startswith("No module named") else None
    if missing and missing.partition(".")[0] in sys.stdlib_module_names:
        import traceback

        text += f"\n{missing} needs an operating system or native code, so it is not available in a module."
        files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
        packages = [file.split("/")[_PACKAGES.count("/") + 1] for file in files if file.startswith(f"{_PACKAGES}/")]
        text += f" The package {packages[0]} needs it; use another one." if packages else " Remove the import."
    elif missing:
        text += f"\nIf {missing} belongs to a package, add that to requirements.txt."
    return text


@contextlib.contextmanager
def _watching() -> Iterator[None]:
    """Adds steps to the author's files, and collects late imports and uses of clocks."""
    original = SourceFileLoader.get_code

    def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        path, file = loader.path, None
        code: CodeType | None
        if path.startswith(f"{_PROJECT}/") and not path.startswith(f"{_LIBRARY}/"):
            file = path.removeprefix(f"{_PROJECT}/")
            tree = ast.parse(loader.get_data(path), file)
            positions.add_steps(tree)
            code = compile(tree, file, "exec", dont_inherit=True)
        else:
            code = original(loader, name)
        if code and (file or path.startswith(f"{_PACKAGES}/")):
            _collect_imports(code, name if loader.is_package(name) else name.rpartition(".")[0], file)
        return code

    SourceFileLoader.get_code = get_code  # type: ignore[assignment]
    entry.observers.append(_warn_of_frozen_value)
    try:
        yield
    finally:
        entry.observers.clear()
        del SourceFileLoader.get_code


def _collect_imports(outer: CodeType, package: str, file: str | None) -> None:
    for code in outer.co_consts:
        if not isinstance(code, CodeType):
            continue
        _collect_imports(code, package, file)
        if dis.opmap["IMPORT_NAME"] not in code.co_code[::2]:
            continue
        steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
        for level, names, step in zip(steps, steps[1:], steps[2:]):
            # Packages import much of Python's library for features that no module can use.
            if step.opname == "IMPORT_NAME" and (file or level.argval or not _is_pythons(step.argval)):
                found = step.argval, package, names.argval or (), level.argval, file
                # A file whose import has failed is loaded again by the next import of it.
                if found not in _late_imports:
                    _late_imports.append(found)


def _is_pythons(name: str) -> bool:
    return name.partition(".")[0] in sys.stdlib_module_names


def _import_ahead() -> None:
    """Makes the imports that calls would make. One that fails may be optional, so it fails only the call that needs it."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        # The list grows meanwhile.
        for name, package, names, level, file in _late_imports:
            try:
                __import__(name, {"__package__": package}, None, names, level)
            except (Exception, SystemExit) as error:  # noqa: BLE001 (an import may raise anything)
                if file:
                    notes.append(f"warning: a function in {file} imports {name}, which fails: {explained(error)}")
    for importer, names_late in _IMPORTED_LATE.items():
        for name in names_late.split() if importer in sys.modules else ():
            with contextlib.suppress(ImportError):
                importlib.import_module(name, importer)


def _resolve_lazy_imports() -> None:
    """Makes the imports that `lazy import` has put off, as much of Python's library does. A failed one stays lazy."""
    # `LazyImportType` is newer than the oldest Python that checks types.
    lazy_type = vars(types)["LazyImportType"]
    resolved: set[str] = set()
    while pending := [name for name in sys.modules if name not in resolved]:
        resolved.update(pending)
        for module_name in pending:
            module = sys.modules.get(module_name)
            # Not `vars`, which would load a module of `importlib.util.LazyLoader`.
            names = object.__getattribute__(module, "__dict__") if isinstance(module, ModuleType) else {}
            for name in [name for name, value in names.items() if type(value) is lazy_type]:
                if (module_name, name) not in _LEFT_LAZY:
                    with contextlib.suppress(Exception, SystemExit):
                        getattr(module, name)


def _warn_of_frozen_value(source: str) -> None:
    """Warns if the top level of one of the author's files has asked for the time or for a random value."""
    frame = sys._getframe()
    while frame.f_code.co_name != "<module>" and frame.f_back:
        if frame.f_code.co_filename.startswith("<frozen importlib") or frame.f_globals.get("__name__") == "logging":
            return
        frame = frame.f_back
    if not frame.f_code.co_filename.startswith(("/", "<")):
        place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        note = f"warning: {place} uses {source} during the build, so all calls see the same value; use it in a method"
        if note not in notes:
            notes.append(note)
