"""A native test chooses the caller of writes and reads, subscribes, and fires alarms."""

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


class Bells(unittest.TestCase):
    def test_a_test_subscribes_and_fires_alarms(self):
        def heard(subscriber):
            return [f"{peal.key} {peal.position}" for peal in subscriber.receive()]

        machine = Machine(module)
        door = machine.subscribe("Hear", key="door")
        machine.apply("Ring", key="tower")
        self.assertEqual((heard(door), [alarm.name for alarm in machine.alarms()]), ([], ["bell"]))
        machine.advance(1)
        self.assertEqual((heard(door), heard(door), machine.alarms()), (["tower 3.0"], [], []))
        resumed = [heard(machine.subscribe("Hear", key="door", after=after)) for after in ("2", "3.0")]
        self.assertEqual(resumed, [["tower 3.0"], []])

        machine.apply("Ring", key="broken")
        machine.advance(3_600)
        (parked,) = machine.alarms()
        self.assertEqual((parked.due_us, parked.failures, parked.failure.code), (None, 10, "ABORTED"))
        self.assertEqual([event.topic for event in machine.events()], ["Odd_Names.V1.Users/Hear/tower", "bell"])
