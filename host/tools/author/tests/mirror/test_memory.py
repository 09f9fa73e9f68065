"""What a native test does about the memory that a module does not keep on a host."""

import contextlib
import functools
import importlib.util
import io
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

    def test_the_files_of_tests_keep_their_memory(self) -> None:
        for path in "test_a.py", "a_test.py", "tests.py", "test/helpers.py", "tests/helpers.py", "latest.py":
            source = self.imported(path, "lines = []")
            call(functools.partial(source.lines.append, "a"))
            self.assertEqual(source.lines, [] if path == "latest.py" else ["a"], path)

    def test_large_data_is_left_alone_and_the_data_beside_it_is_still_reset(self) -> None:
        source = self.imported("places.py", "cities = [{'zip': zip} for zip in range(20_000)]\nstate = {'cities': cities, 'count': 0}")
        call(lambda: (source.state.update(count=1), source.cities[0].update(zip=-1)))
        self.assertEqual((source.state["count"], source.cities[0]), (0, {"zip": -1}))

    def test_a_global_that_is_too_large_to_reset_gets_one_warning(self) -> None:
        self.imported("roads.py", "streets = list(range(20_000))")
        with contextlib.redirect_stderr(io.StringIO()) as printed:
            call(lambda: None)
            call(lambda: None)
        self.assertEqual(printed.getvalue().count("streets has more than 10,000 values"), 1)
