"""Undoes what a call in a native test has written to a module's memory. On a host, each call starts from the build's image.

This covers the globals of the author's files, and what they lead to. Objects of packages stay as they are: they may have state that
Python cannot reach, and a partial reset could break them.
"""

import collections
import contextlib
import functools
import operator
import pathlib
import sys
from collections.abc import Callable, Iterator
from types import CellType, FunctionType, ModuleType
from typing import Any

_Undo = Callable[[], object]

_CachedFunction = type(functools.cache(len))

# The author's modules by their ids. `module_of` takes those of another project out of `sys.modules`.
_sources: dict[int, ModuleType] = {}


@functools.cache
def _is_source(file: str) -> bool:
    """Whether a file belongs to a module's project, and is neither a test nor installed there."""
    path = pathlib.Path(file)
    project = next((folder for folder in path.parents if (folder / "telegraft.toml").is_file()), None)
    if project is None or path.name.startswith("test_") or path.name == "conftest.py":
        return False
    return not {".telegraft", "site-packages", "telegraft", "tests"} & set(path.relative_to(project).parts)


def note_sources() -> None:
    """Finds the author's files among those that have been imported."""
    for name, module in list(sys.modules.items()):
        if type(module) is ModuleType and name != "__main__" and _is_source(vars(module).get("__file__") or ""):
            _sources[id(module)] = module


class _Snapshot:
    def __init__(self) -> None:
        self.undoes: list[_Undo] = []
        self._source_names = {module.__name__ for module in _sources.values()}
        self._pending: list[object] = []
        for module in _sources.values():
            self._save_attributes(module)
        # It holds the objects, so that no other one gets the same id.
        visited: dict[int, object] = {}
        while self._pending:
            value = self._pending.pop()
            if id(value) not in visited:
                visited[id(value)] = value
                self._save(value)

    def _save(self, value: Any) -> None:
        kind = type(value)
        if issubclass(kind, dict | set | list | bytearray | collections.deque):
            self._save_container(value)
        elif issubclass(kind, tuple | frozenset):
            self._pending.extend(value)
        elif kind is CellType:
            self._save_cell(value)
        elif kind is FunctionType and value.__module__ in self._source_names:
            self._pending += [value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
        elif kind is _CachedFunction and value.cache_info().currsize == 0:
            self.undoes.append(value.cache_clear)
        elif issubclass(kind, type) and value.__module__ in self._source_names:
            self._save_attributes(value)
        if kind.__module__ in self._source_names and not issubclass(kind, type):
            self._pending.append(getattr(value, "__dict__", None))

    def _save_container(self, container: Any) -> None:
        is_dict = isinstance(container, dict)
        # A subclass may be read-only, or be a package's.
        if type(container).__module__ not in {"builtins", "collections"}:
            return
        saved = dict(container) if is_dict else list(container)
        self._pending.extend(container.values() if is_dict else saved)

        members = _members_of(container)

        def undo() -> None:
            # A test may be iterating over the container.
            if _are_same(members, _members_of(container)):
                return
            container.clear()
            (container.update if is_dict or isinstance(container, set) else container.extend)(saved)

        self.undoes.append(undo)

    def _save_cell(self, cell: CellType) -> None:
        # A variable that has no value yet raises this.
        with contextlib.suppress(ValueError):
            saved = cell.cell_contents
            self._pending.append(saved)
            self.undoes.append(lambda: setattr(cell, "cell_contents", saved))

    def _save_attributes(self, owner: ModuleType | type) -> None:
        saved = _attributes_of(owner)
        self._pending.extend(saved.values())

        def undo() -> None:
            present = _attributes_of(owner)
            for name in present.keys() - saved.keys():
                delattr(owner, name)
            for name, value in saved.items():
                if name not in present or present[name] is not value:
                    setattr(owner, name, value)

        self.undoes.append(undo)


def _members_of(container: Any) -> list[object]:
    return [*container, *container.values()] if isinstance(container, dict) else list(container)


def _are_same(saved: list[object], present: list[object]) -> bool:
    return len(saved) == len(present) and all(map(operator.is_, saved, present))


def _attributes_of(owner: ModuleType | type) -> dict[str, object]:
    """Leaves out Python's own attributes, and imported modules: a package gets each only once."""
    return {name: value for name, value in vars(owner).items() if not name.startswith("__") and not isinstance(value, ModuleType)}


@contextlib.contextmanager
def restoring_variables() -> Iterator[None]:
    """For a call in a native test."""
    note_sources()
    snapshot = _Snapshot()
    try:
        yield
    finally:
        for undo in snapshot.undoes:
            undo()
