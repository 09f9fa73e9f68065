"""A native test chooses the caller of writes and reads."""

import unittest

from module import module
from telegraft import Caller, Failure
from telegraft.testing import Machine


class Callers(unittest.TestCase):
    def test_a_test_chooses_the_caller(self):
        machine = Machine(module)
        with self.assertRaisesRegex(Failure, "UNAUTHENTICATED"):
            machine.apply("Enter", role="admin")
        machine.call_as(Caller("ada", roles=["admin"], claims={"team": "a"}))
        for visitor in machine.apply("Enter", role="admin"), machine.read("Look"):
            self.assertEqual((visitor.principal, visitor.kind, list(visitor.claims)), ("ada", "token", ["team=a"]))
