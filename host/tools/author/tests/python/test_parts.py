"""Native tests of responses in parts."""

import unittest

from telegraft import Failure, HttpResponse, Module, cancellation
from telegraft.server_events import parse_events
from telegraft.testing import Machine


def create_answer(store):
    store.execute("CREATE TABLE answer AS SELECT '' AS text, 'open' AS state")
    store.http("https://llm.example", then=answered.with_value(None), name="answer")


module = Module(migrations=[create_answer])


@module.on_part
def answered(store, context, value, part):
    text = "".join(event.data for event in part.events())
    if text == "fail":
        raise Failure("INTERNAL", "asked to fail")
    if text == "[DONE]":
        cancellation.cancel_call(store, "answer")
    store.execute("UPDATE answer SET text = iif(?, '', text) || ?", part.is_first, text)
    if result := part.result:
        store.execute("UPDATE answer SET state = ?", result.error.code if result.error else str(result.response.status))


class Parts(unittest.TestCase):
    def setUp(self):
        self.machine = Machine(module)
        (self.request,) = self.machine.requests()

    def answer(self):
        return self.machine.store.first("SELECT text, state FROM answer")

    def test_a_handler_gets_the_parts_of_one_attempt_and_then_the_rest(self):
        self.machine.respond_in_part(self.request, "data: x\n\n")
        self.assertEqual(self.answer(), ("x", "open"))
        self.machine.interrupt(self.request)
        self.assertEqual(self.answer(), ("", "open"))
        self.machine.respond_in_part(self.request, "data: a\n\n")
        self.machine.respond(self.request, HttpResponse(body="data: b\n\n"))
        self.assertEqual(self.answer(), ("ab", "200"))

    def test_a_handler_that_fails_on_a_part_ends_its_call(self):
        self.machine.respond_in_part(self.request, "data: a\n\n")
        self.assertRaises(Failure, self.machine.respond_in_part, self.request, "data: fail\n\n")
        self.assertEqual((self.answer(), self.machine.requests()), (("a", "ABORTED"), []))

    def test_a_handler_that_cancels_its_call_keeps_its_part_and_gets_the_result_when_time_passes(self):
        self.machine.respond_in_part(self.request, "data: [DONE]\n\n")
        self.assertRaises(ValueError, self.machine.respond_in_part, self.request, "data: late\n\n")
        self.machine.advance(0)
        self.assertEqual((self.answer(), self.machine.requests()), (("[DONE]", "CANCELLED"), []))

    def test_events_are_read_with_any_line_end_and_without_comments_or_an_unfinished_one(self):
        body = "\ufeffevent: delta\ndata: \u2028\ndata:  b\n\n: ping\n\nevent: empty\n\nid: 7\ndata:[DONE]\n\ndata: cut\n"
        for line_end in ("\n", "\r\n", "\r"):
            self.assertEqual(parse_events(body.replace("\n", line_end)), [("delta", "\u2028\n b"), ("message", "[DONE]")])
