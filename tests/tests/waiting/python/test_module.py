"""Native tests of waiting calls, statuses, breaks in service and streams. ../python.rs runs them."""

import contextlib
import unittest

from module import module, schema_1
from telegraft import Caller, Failure, Module, codec, replies
from telegraft.testing import Machine, StillWaiting


def machine_with(**functions):
    """A machine whose module has only these functions. Each keyword is a method's name, perhaps after `end_` or `poll_`."""
    other = Module(migrations=[schema_1])
    for key, function in functions.items():
        step, _, name = key.rpartition("_")
        own = other.query if other.method(name).is_query else other.command
        {"": own, "end": other.on_end, "poll": other.on_poll}[step](function, method=name)
    return Machine(other)


def begin_polling(store, context, stream, request):
    stream.poll()


class Case(unittest.TestCase):
    def setUp(self):
        self.machine = Machine(module)

    @contextlib.contextmanager
    def fails(self, code, text=""):
        with self.assertRaises(Failure) as raised:
            yield raised
        self.assertEqual(raised.exception.code, code, raised.exception)
        self.assertIn(text, raised.exception.message)

    def lock(self, owner, lease_ms=10_000):
        return self.machine.start("Lock", lock="door", owner=owner, lease_ms=lease_ms)

    def holder(self):
        return self.machine.read("Holder", lock="door")

    def complete_jobs(self, count):
        for _ in range(count):
            self.machine.apply("Enqueue")
            self.machine.apply("Complete", worker="ada", id=self.machine.apply("Claim", worker="ada").id)


class Waiting(Case):
    def test_a_write_is_committed_and_its_answer_waits(self):
        first = self.lock("ada").result()
        second = self.lock("bob")
        self.assertTrue(second.is_waiting())
        self.assertRaises(StillWaiting, second.result)
        self.assertEqual(self.holder().waiting, 1)
        self.machine.apply("Unlock", lock="door", owner="ada")
        self.assertGreater(second.result().index, first.index)

    def test_a_read_keeps_its_first_answer(self):
        self.lock("ada")
        self.lock("bob")
        self.assertRaises(StillWaiting, self.machine.read, "Granted", lock="door", owner="bob")
        read = self.machine.start("Granted", lock="door", owner="bob")
        self.machine.apply("Unlock", lock="door", owner="ada")
        granted_index = self.machine.index
        self.machine.apply("Unlock", lock="door", owner="bob")
        self.assertEqual(read.result().index, granted_index)

    def test_alarms_end_waits_with_a_reply_or_a_failure(self):
        self.lock("ada")
        impatient = self.lock("bob", lease_ms=1_000)
        patient = self.lock("eve", lease_ms=60_000)
        self.machine.advance(11)
        with self.fails("NOT_FOUND"):
            impatient.result()
        self.assertEqual(patient.result(), self.holder().grant)

    def test_time_alone_does_not_run_a_read_again(self):
        runs = []
        machine = machine_with(Granted=lambda store, context, request: runs.append(context.caller().principal) or replies.wait(store))
        machine.call_as(Caller("ada")).start("Granted")
        machine.call_as(Caller("bob")).advance(60)
        self.assertEqual(runs, ["ada"])
        machine.upgrade(1)
        self.assertEqual(runs, ["ada", "ada"])

    def test_a_wish_in_the_wrong_place_ends_the_call(self):
        def answering(name, **request):
            return lambda store, *_: replies.answer_with(store, module.method(name), request)

        for method, function, text in [
            ("Lock", lambda store, *_: replies.wait(store), "only a read"),
            ("Granted", answering("Granted"), "unary write"),
            ("Lock", answering("Holder"), "another type"),
            ("Claim", answering("Enqueue"), "not a unary read"),
            ("Claim", answering("Follow"), "not a unary read"),
            ("Lock", answering("Granted", owner="a" * 3_000), "maximum"),
        ]:
            with self.subTest(text), self.fails("ABORTED", text):
                machine_with(**{method: function}).start(method)
        with self.fails("ABORTED", "a stream polls"):
            machine_with(Follow=lambda store, *_: replies.wait(store)).open("Follow").receive()

    def test_a_refused_wish_undoes_the_write(self):
        def lock(store, context, request):
            store.execute("INSERT INTO jobs (id) VALUES (1)")
            return replies.wait(store)

        machine = machine_with(Lock=lock)
        with self.fails("ABORTED"):
            machine.apply("Lock")
        self.assertEqual(machine.store.query("SELECT id FROM jobs"), [])


class Statuses(Case):
    def failing(self, status):
        def unlock(store, context, request):
            raise status

        machine_with(Unlock=unlock).apply("Unlock")

    def test_a_test_sees_the_code_and_the_details(self):
        self.machine.set("jobs_max", "1")
        self.machine.apply("Enqueue")
        with self.fails("UNAVAILABLE", "full") as raised:
            self.machine.apply("Enqueue")
        self.assertEqual(raised.exception.details, [("type.googleapis.com/queue.v1.QueueFull", b"\x08\x01")])
        self.assertEqual(raised.exception.detail("queue.v1.QueueFull").jobs_max, 1)
        self.assertIsNone(raised.exception.detail("queue.v1.Job"))

    def test_a_detail_is_a_message_or_bytes_too(self):
        job = module.method("Enqueue").reply(id=2)
        status = replies.Status("DATA_LOSS", "").with_detail("queue.v1.Job", job).with_detail("a.example/b.C", b"x")
        self.assertEqual(status.details, [("type.googleapis.com/queue.v1.Job", b"\x08\x02"), ("a.example/b.C", b"x")])
        self.assertRaisesRegex(TypeError, "no message b.C", status.with_detail, "b.C", {})
        self.assertRaises(TypeError, status.with_detail, "queue.v1.QueueFull", job)

    def test_a_wrong_code_names_what_to_use(self):
        self.assertRaisesRegex(ValueError, "use telegraft.replies.Status", Failure, "UNAVAILABLE", "")
        self.assertRaisesRegex(ValueError, "one of CANCELLED", replies.Status, "OK", "")

    def test_details_are_limited_and_cannot_imitate_the_host(self):
        def with_domain(domain):
            return replies.Status("UNKNOWN", "").with_detail("google.rpc.ErrorInfo", codec.encode(codec.ErrorInfo, {"domain": domain}))

        with self.fails("UNKNOWN"):
            self.failing(with_domain("shop.example"))
        with self.fails("ABORTED", "domain"):
            self.failing(with_domain("telegraft"))
        with self.fails("ABORTED", "2048 bytes"):
            self.failing(replies.Status("UNKNOWN", "").with_detail("a.B", bytes(2_048)))


class Continuity(Case):
    def test_a_read_sees_the_present_time(self):
        self.lock("ada")
        self.machine.advance(4)
        self.assertEqual(self.holder().remaining_ms, 6_000)

    def test_an_outage_ends_connections_and_no_lease(self):
        grant = self.lock("ada").result()
        waiting = self.lock("bob")
        following = self.machine.open("Follow")
        self.machine.simulate_outage(60)
        for call in waiting.result, following.receive:
            with self.fails("UNAVAILABLE"):
                call()
        self.machine.advance(9)
        self.assertEqual(self.holder().grant, grant)
        self.machine.advance(2)
        self.assertEqual(self.holder().owner, "")

    def test_only_a_restore_raises_the_generation(self):
        def generation():
            grant = self.lock("ada").result()
            self.machine.apply("Unlock", lock="door", owner="ada")
            return grant.generation

        first = generation()
        self.machine.simulate_outage(1)
        self.assertEqual(generation(), first)
        self.machine.simulate_restore()
        self.assertGreater(generation(), first)


class Streams(Case):
    def test_a_server_stream_catches_up_and_follows(self):
        self.complete_jobs(6)
        stream = self.machine.open("Follow", after_completion=1)
        self.assertEqual([job.completion for job in stream.receive()], [2, 3, 4, 5, 6])
        self.assertEqual(stream.receive(), [])
        self.complete_jobs(1)
        self.assertEqual([job.completion for job in stream.receive()], [7])
        self.assertFalse(stream.has_ended())
        self.assertRaises(ValueError, stream.send)

    def test_a_client_stream_answers_at_its_end(self):
        worker = self.machine.start("Claim", worker="ada")
        stream = self.machine.open("EnqueueMany")
        stream.send(payload=b"a")
        stream.send(payload=b"b")
        self.assertEqual(worker.result().payload, b"a")
        self.assertEqual(stream.receive(), [])
        stream.end()
        self.assertEqual([reply.jobs for reply in stream.receive()], [2])
        self.assertTrue(stream.has_ended())

    def test_a_failure_ends_a_stream_after_its_earlier_messages(self):
        self.lock("ada")
        stream = self.machine.open("KeepAlive")
        stream.send(lock="door", owner="ada")
        stream.send(lock="door", owner="bob")
        self.assertEqual([lease.remaining_ms for lease in stream.receive()], [10_000])
        with self.fails("NOT_FOUND"):
            stream.receive()

    def test_polling_outlasts_later_steps_until_it_is_stopped(self):
        def keep_alive(store, context, stream, request):
            if request.lock == "poll":
                stream.poll()
            stream.set_cursor(stream.cursor(int) + 1)

        def poll(store, context, stream):
            stream.send({"remaining_ms": stream.cursor(int)})
            if store.first("SELECT 1 FROM jobs"):
                stream.stop_polling()

        machine = machine_with(KeepAlive=keep_alive, poll_KeepAlive=poll)
        stream = machine.open("KeepAlive")
        for lock in "", "poll", "":
            stream.send(lock=lock)
        stream.end()
        # The poll after the end has the same cursor and the same result as the one before, so it does not count.
        self.assertEqual([lease.remaining_ms for lease in stream.receive()], [2, 3])
        self.assertFalse(stream.has_ended())
        machine.store.execute("INSERT INTO jobs (id) VALUES (1)")
        machine.upgrade(1)
        stream.receive()
        self.assertTrue(stream.has_ended())

    def test_a_module_can_finish_a_stream(self):
        stream = machine_with(KeepAlive=lambda store, context, stream, request: stream.finish()).open("KeepAlive", lock="door")
        self.assertTrue(stream.has_ended())
        self.assertRaises(ValueError, stream.send)

    def test_a_poll_cannot_write(self):
        machine = machine_with(KeepAlive=begin_polling, poll_KeepAlive=lambda store, *_: store.execute("DELETE FROM jobs"))
        with self.fails("INTERNAL", "the store refused"):
            machine.open("KeepAlive", lock="door").receive()

    def test_a_stream_that_never_settles_fails_its_test(self):
        machine = machine_with(Follow=begin_polling, poll_Follow=lambda store, context, stream: stream.set_cursor(stream.cursor(int) + 1))
        self.assertRaisesRegex(RuntimeError, "still busy", machine.open("Follow").receive)

    def test_mistakes_in_a_step_name_their_cause(self):
        for function, text in [
            (lambda store, context, stream, request: {"jobs": 1}, "use stream.send"),
            (begin_polling, "@module.on_poll"),
            (lambda store, context, stream, request: stream.set_cursor({1}), "cannot be stored"),
            (lambda store, context, stream, request: stream.set_cursor("a") or stream.cursor(int), "another type"),
            (lambda store, context, stream, request: stream.set_cursor("a" * 70_000), "maximum"),
            (lambda store, context, stream, request: stream.send({}) or stream.send({}), "exactly one message, not 2"),
            (lambda store, context, stream, request: stream.finish(), "exactly one message, not 0"),
        ]:
            with self.subTest(text), self.fails("INTERNAL", text):
                machine_with(EnqueueMany=function).open("EnqueueMany", payload=b"a").receive()

    def test_functions_must_fit_their_methods(self):
        self.assertRaisesRegex(LookupError, "does not stream its requests", machine_with, end_Follow=begin_polling)
        self.assertRaisesRegex(LookupError, "is unary", machine_with, poll_Lock=begin_polling)
        self.assertRaisesRegex(LookupError, "no function for .*Follow", machine_with(poll_Follow=begin_polling).module.check)
        self.assertRaisesRegex(LookupError, "marks it", module.command, begin_polling, method="Follow")
        self.assertRaisesRegex(TypeError, "use `open`", self.machine.apply, "KeepAlive")
        self.assertRaisesRegex(TypeError, "use `start`", self.machine.open, "Lock")
