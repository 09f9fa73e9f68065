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
from typing import Any, NamedTuple


class _Part(NamedTuple):
    """A part of the memory, as it was before a call."""

    has_changed: Callable[[], bool]
    restore: Callable[[], object]


_CachedFunction = type(functools.cache(len))

# Stands for the value of a variable that has none.
_ABSENT = object()

# The author's modules by their ids. `module_of` takes those of another project out of `sys.modules`.
_sources: dict[int, ModuleType] = {}

# Maximum number of the values that are saved for one global. Each call saves them, so a large table would make all tests slow.
_VALUES_MAX = 10_000

# The objects that lead to more values than that, by their ids.
_large_objects: dict[int, object] = {}

# The variables that have had their warning for such an object.
_large_variables: set[str] = set()


@functools.cache
def _is_source(file: str) -> bool:
    """Whether a file belongs to a module's project, and is neither a test nor installed there."""
    path = pathlib.Path(file)
    project = next((folder for folder in path.parents if (folder / "telegraft.toml").is_file()), None)
    if project is None or path.stem.startswith("test_") or path.stem.endswith("_test") or path.stem in {"conftest", "test", "tests"}:
        return False
    return not {".telegraft", "site-packages", "telegraft", "test", "tests"} & set(path.relative_to(project).parts)


def note_sources() -> None:
    """Finds the author's files among those that have been imported."""
    for name, module in list(sys.modules.items()):
        if type(module) is ModuleType and name != "__main__" and _is_source(vars(module).get("__file__") or ""):
            _sources[id(module)] = module


class _Snapshot:
    def __init__(self) -> None:
        self.parts: list[_Part] = []
        self._source_names = {module.__name__ for module in _sources.values()}
        self._pending: list[object] = []
        # It holds the objects, so that no other one gets the same id.
        self._visited: dict[int, object] = {}
        for module in _sources.values():
            self._save_globals(module)

    def _save_globals(self, module: ModuleType) -> None:
        for name, value in _attributes_of(module).items():
            self._save_attribute(module, name, value)
            self._save_data(f"{module.__name__}.{name}", value)
        self._save_attribute_names(module)

    def _save_data(self, variable: str, root: object) -> None:
        """Saves what the value of a global leads to, unless that is too much."""
        part_count = len(self.parts)
        visited: dict[int, object] = {}
        self._pending = [root]
        # The loop also goes through the values that it adds.
        for value in self._pending:
            if id(value) in visited or id(value) in self._visited or id(value) in _large_objects:
                continue
            visited[id(value)] = value
            self._save(value)
            if len(self._pending) > _VALUES_MAX:
                _large_objects[id(root)] = root
                _warn_of_size(variable)
                del self.parts[part_count:]
                return
        self._visited.update(visited)

    def _add(self, has_changed: Callable[[], bool], restore: Callable[[], object]) -> None:
        self.parts.append(_Part(has_changed, restore))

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
            self._add(lambda: value.cache_info().currsize > 0, value.cache_clear)
        elif issubclass(kind, type) and value.__module__ in self._source_names:
            for name, attribute in _attributes_of(value).items():
                self._save_attribute(value, name, attribute)
            self._save_attribute_names(value)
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

        def restore() -> None:
            container.clear()
            (container.update if is_dict or isinstance(container, set) else container.extend)(saved)

        self._add(lambda: not _are_same(members, _members_of(container)), restore)

    def _save_cell(self, cell: CellType) -> None:
        saved = _contents_of(cell)
        if saved is not _ABSENT:
            self._pending.append(saved)
            self._add(lambda: _contents_of(cell) is not saved, lambda: setattr(cell, "cell_contents", saved))

    def _save_attribute(self, owner: ModuleType | type, name: str, saved: object) -> None:
        self._pending.append(saved)
        self._add(lambda: vars(owner).get(name, _ABSENT) is not saved, lambda: setattr(owner, name, saved))

    def _save_attribute_names(self, owner: ModuleType | type) -> None:
        saved = set(_attributes_of(owner))

        def restore() -> None:
            for name in _attributes_of(owner).keys() - saved:
                delattr(owner, name)

        self._add(lambda: bool(_attributes_of(owner).keys() - saved), restore)


def _contents_of(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return _ABSENT


def _members_of(container: Any) -> list[object]:
    return [*container, *container.values()] if isinstance(container, dict) else list(container)


def _are_same(saved: list[object], present: list[object]) -> bool:
    return len(saved) == len(present) and all(map(operator.is_, saved, present))


def _attributes_of(owner: ModuleType | type) -> dict[str, object]:
    """Leaves out Python's own attributes, and imported modules: a package gets each only once."""
    return {name: value for name, value in vars(owner).items() if not name.startswith("__") and not isinstance(value, ModuleType)}


def _warn_of_size(variable: str) -> None:
    if variable not in _large_variables:
        _large_variables.add(variable)
        effect = "so tests do not undo changes to them. A host forgets them after each call"
        print(f"warning: {variable} has more than {_VALUES_MAX:,} values, {effect}", file=sys.stderr)


@contextlib.contextmanager
def resetting_variables() -> Iterator[None]:
    """Undoes the changes of a call in a native test."""
    note_sources()
    snapshot = _Snapshot()
    try:
        yield
    finally:
        # A test may be iterating over a container, so an unchanged one is left alone.
        for part in [part for part in snapshot.parts if part.has_changed()]:
            part.restore()
