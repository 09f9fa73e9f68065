"""What a native test does about the memory that a module does not keep on a host."""

import importlib.util
import pathlib
import sys
import tempfile
import unittest
from collections.abc import Callable
from types import ModuleType

from telegraft import Module
from telegraft.testing import Machine


def call(run: Callable[[], object]) -> None:
    Machine(Module([lambda _store: run()]))


class Memory(unittest.TestCase):
    def imported(self, path: str, source: str) -> ModuleType:
        """Imports a file of a new project."""
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        project = pathlib.Path(folder.name)
        file = project / path
        file.parent.mkdir(exist_ok=True)
        file.write_text(source)
        (project / "telegraft.toml").touch()
        spec = importlib.util.spec_from_file_location(project.name, file)
        module = sys.modules[project.name] = importlib.util.module_from_spec(spec)
        self.addCleanup(sys.modules.pop, project.name)
        spec.loader.exec_module(module)
        return module

    def test_a_test_can_loop_over_a_container_of_the_module(self) -> None:
        source = self.imported("rules.py", "import collections\nranks = collections.OrderedDict(a=1, b=2)\nroles = collections.deque('ab')")
        for container in source.ranks, source.roles:
            seen = []
            for key in container:
                seen.append(key)
                call(lambda: None)
            self.assertEqual(seen, ["a", "b"])
        call(lambda: (source.ranks.update(a=5), source.roles.rotate()))
        self.assertEqual((source.ranks, list(source.roles)), ({"a": 1, "b": 2}, ["a", "b"]))
