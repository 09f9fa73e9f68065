"""Native tests of calls, their values, and the network of test machines."""

import dataclasses
import datetime
import decimal
import enum
import json
import pathlib
import re
import sqlite3
import unittest
from typing import Any, Literal, NamedTuple, TypedDict

from mistyped import CALLS
from module import module
from telegraft import Caller, Failure, HttpResponse, StoreError, files, secret
from telegraft.first import limited
from telegraft.testing import Machine, MemoryStore, Network, module_of
from telegraft.values import WrongValue, form_of
from telegraft_services import Case, Lab, Loyalty

ADA = "Purchase(customer='ada', cents=4500)"


def notes(machine):
    return machine.read("GetNotes").text.splitlines()


def emptied(**settings):
    """A machine without the seats, which take long to create."""
    store = MemoryStore()
    store.execute("CREATE TABLE notes (text TEXT)")
    return Machine(module, store, settings=settings)


class FilesAndLogins(unittest.TestCase):
    def test_a_file_is_attached_once_and_has_a_link_until_it_is_deleted(self):
        machine = emptied()
        store, file_id = machine.store, machine.upload(b"abc", name="a.txt", content_type="text/plain")
        self.assertEqual(files.attach(store, file_id)[:4], (file_id, "a.txt", "text/plain", 3))
        self.assertRaisesRegex(Failure, "no such upload", files.attach, store, file_id)
        with store.calling("read", 1, (1, 2)):
            self.assertEqual(files.link(store, file_id, download=True), f"/files/{file_id}?download")
        self.assertEqual([files.delete(store, file_id), files.describe(store, file_id)], [True, None])

    def test_ending_logins_is_a_request_with_the_user(self):
        store = MemoryStore()
        store.end_logins("ada")
        self.assertEqual([(request.method, request.body) for request in store.made], [("POST", b"ada")])


class Answers(unittest.TestCase):
    def test_a_test_sees_the_calls_of_writes_that_succeed_and_answers_them(self):
        machine = emptied(provider="http://a")
        self.assertRaises(Failure, machine.apply, "Buy", name="nobody")
        machine.apply("Buy", name="ada")
        (request,) = machine.requests()
        self.assertEqual((request.method, request.url, request.json()), ("POST", "http://a/charges", {"cents": 4500}))
        self.assertEqual((request.headers["authorization"], request.handler, str(request.value)), ("Bearer <payments>", "paid", ADA))
        machine.respond(request, HttpResponse(201, json={"id": "c1"}))
        self.assertRaisesRegex(ValueError, "already has its result", machine.fail, request)
        (write,) = machine.writes(Loyalty.Award)
        self.assertEqual((write.machine, write.request.points, machine.writes(Lab.Note)), ("loyalty", 45, []))
        machine.reply(write, points=50)
        machine.apply("Buy", name="ada")
        machine.fail(machine.requests()[0], "DEADLINE_EXCEEDED", "late", may_have_arrived=True)
        error = "CallError(code='DEADLINE_EXCEEDED', message='late', may_have_arrived=True)"
        self.assertEqual(notes(machine), [f"{ADA} c1 application/json", "45 of 50", f"{ADA} {error}"])
        self.assertEqual(machine.requests() + machine.writes(), [])

    def test_a_result_whose_handler_fails_or_is_gone_is_retried_and_parked(self):
        machine = emptied()
        for _ in range(2):
            machine.apply("Buy", name="ada")
        declined, orphaned = machine.requests()
        self.assertRaisesRegex(Failure, "ValueError", machine.respond, declined, HttpResponse(402))
        machine.advance(3_600)
        self.assertEqual((declined.failures, declined.due_us), (10, None))
        self.assertIn("after 9 failures", str(declined.failure.__cause__))

        machine.module = module_of(".")
        del machine.module.result_handlers["paid"]
        self.assertRaisesRegex(Failure, 'no handler "paid"', machine.respond, orphaned, HttpResponse(json={"id": "c1"}))
        machine.module = module
        machine.advance(1)
        self.assertEqual((machine.requests(), len(notes(machine))), ([declined], 1))

    def test_a_wrong_call_fails_when_it_is_made(self):
        for text, call in CALLS.items():
            self.assertRaisesRegex((TypeError, ValueError, AttributeError), re.escape(text), call, MemoryStore())
        self.assertRaisesRegex(TypeError, "whole value of a header", format, secret("a"))
        for text, call in {
            "URL": lambda store: store.http("https://ada@pay.invalid"),
            "method": lambda store: store.http("http://a", method="A B"),
            "header host": lambda store: store.http("http://a", headers={"Host": "b"}),
            "header a ": lambda store: store.http("http://a", headers={"a": "b\r\nc: d"}),
            "RESOURCE_EXHAUSTED": lambda store: store.http("http://a", body=bytes((1 << 20) + 1)),
            "not the name of a machine": lambda store: Lab.Note.call(store, "a b", {}),
        }.items():
            self.assertRaisesRegex(Failure, text, call, MemoryStore())

    def test_a_test_chooses_settings_and_the_calling_machine(self):
        machine = emptied(a="b")
        self.assertEqual(machine.read("GetSetting", name="a").text, "'b'")
        machine.set("a", None)
        self.assertEqual(machine.read("GetSetting", name="a").text, "None")
        for caller in Caller(machine="venue/1"), Caller("machine:venue/1", "token"):
            machine.call_as(caller).apply("Note", name="a")
        self.assertEqual(notes(machine), ["a venue/1 machine False", "a None token False"])


class Networks(unittest.TestCase):
    def test_faults_keep_the_guarantees_of_a_cluster(self):
        other, repetitions, orders = module_of("."), 0, set()
        for seed in range(20):
            seen = []

            def server(request, seen=seen):
                seen.append((request.headers["x-customer"], request.headers["idempotency-key"]))
                return HttpResponse(json={"id": "c1"})

            network = Network(seed=seed, server=server)
            sender, receiver = network.add("a", emptied()), network.add("b", Machine(other, emptied().store))
            network.grant("a", "b", ["venue"])
            sender.apply("Tell", name="b")
            sender.apply("Buy", name="ada")
            receiver.apply("Buy", name="bob")
            network.settle()
            self.assertEqual([note for note in notes(receiver) if "venue" in note], [f"{n} a machine False venue" for n in range(5)])
            missing = "45 CallError(code='NOT_FOUND', message='there is no machine loyalty', may_have_arrived=False)"
            self.assertEqual(sorted(notes(sender)), ["1", "2", "3", "4", missing, f"{ADA} c1 application/json"])
            self.assertEqual((len(set(seen)), len({key for _, key in seen})), (2, 2))
            repetitions += len(seen) - 2
            orders.add(tuple(note for note in notes(sender) if note.isdigit()))
        self.assertTrue(repetitions > 0 and len(orders) > 1, (repetitions, orders))

    def test_a_machine_is_dropped_after_the_earlier_calls_of_it(self):
        network = Network()
        sender, receiver = network.add("a", emptied()), network.add("b", emptied())
        for method in "Tell", "Drop", "Drop":
            sender.apply(method, name="b")
        self.assertEqual(sender.writes()[-1].method, "telegraft.v1.Machines/Drop")
        network.settle()
        self.assertEqual((len(notes(receiver)), sorted(notes(sender))), (5, [*"1234", "b NOT_FOUND", "b is dropped"]))

    def test_a_request_is_retried_by_its_policy(self):
        answers = [HttpResponse(json={"id": "c1"}), HttpResponse(503, {"Retry-After": "60"}), HttpResponse(409), "timeout"]
        network = Network(server=lambda _: answers.pop() if answers else "unreachable")
        machine = network.add("loyalty", emptied())
        machine.apply("Buy", name="ada")
        network.advance(60)
        self.assertEqual((len(answers), notes(machine)), (1, []))
        network.advance(10)
        self.assertRegex(notes(machine)[1], "^45 CallError.code='UNIMPLEMENTED'")
        machine.apply("Buy", name="ada")
        network.settle()
        self.assertRegex(notes(machine)[2], "UNAVAILABLE.*may_have_arrived=False")


class Color(enum.Enum):
    RED = 1


class Seat(NamedTuple):
    row: str
    number: int = 0


class Options(TypedDict, total=False):
    color: Color


@dataclasses.dataclass
class Tree:
    seat: Seat
    children: "list[Tree]"


class Values(unittest.TestCase):
    def test_a_value_returns_as_it_was_given_or_is_refused(self):
        for kind, value, wrong in [
            (Any, {"a": [1 << 70, 0.1, None, "é\ud800"]}, {1: 2}),
            (Any, None, (1, 2)),
            (int, 1, True),
            (bytes | None, b"\0\xff", ""),
            (float | int | None, 1, "1"),
            (dict[int, tuple[str, ...]], {1: ("a",)}, {1: ["a"]}),
            (tuple[int, Literal["a", 1]], (1, 1), (1, True)),
            (Tree, Tree(Seat("A", 1), [Tree(Seat("B"), [])]), Tree(("A", 1), [])),
            (Seat | Options, {"color": Color.RED}, {"colour": Color.RED}),
            (decimal.Decimal, decimal.Decimal("1.10"), 1.1),
            (datetime.date, datetime.date(2027, 5, 3), datetime.datetime.now(datetime.timezone.utc)),
            (Case, Case(name="a"), {"name": "a"}),
        ]:
            form = form_of(kind)
            self.assertEqual(repr(form.decode(form.encode(value))), repr(value))
            self.assertRaises(WrongValue, form.encode, wrong)
        self.assertRaisesRegex(TypeError, "a value cannot be a set", form_of, set[int])

    def test_a_record_may_gain_and_lose_fields(self):
        self.assertEqual(form_of(Seat).decode(b'{"row": "A", "gone": 1}'), Seat("A", 0))


class Statements(unittest.TestCase):
    def test_statements_have_the_results_of_a_host(self):
        def run(sql, *params):
            with store.calling("write", 1_000_000, (1 << 63, 2)):
                return store.rows(sql, *params)[1][0][0] if sql.startswith("SELECT") else store.execute(sql)

        store = MemoryStore()
        self.assertRaisesRegex(StoreError, "value_bytes", run, "SELECT length(?)", bytes(3_000_000))
        for sql, expected in json.loads(pathlib.Path("statements.json").read_text()).items():
            with self.subTest(sql):
                if isinstance(expected, int):
                    self.assertEqual(run(sql), expected)
                else:
                    self.assertRaisesRegex((StoreError, Failure), expected, run, sql)
        store.limits["value_bytes"] = 4 << 20
        for value in (None, -(1 << 63), 2.0, "ä\0", b"", bytes(3_000_000)):
            self.assertEqual(repr(run("SELECT ?", value)), repr(value))
        self.assertIn(("tasks",), store.connection.execute("SELECT name FROM sqlite_schema").fetchall())
        self.check_first(store)
        self.check_connection(store.connection)
        self.check_row_ids_and_factories(store)

    def check_connection(self, connection):
        with connection:
            connection.executescript("CREATE TABLE old (a UNIQUE, b); INSERT INTO old VALUES ('x;y', 1); -- the end")
        self.assertEqual(connection.executemany("INSERT INTO old VALUES (:a, :b + :b)", [{"b": 1, "a": "z"}]).rowcount, 1)
        with self.assertRaises(sqlite3.IntegrityError), connection:
            connection.executescript("BEGIN; UPDATE old SET b = 0; UPDATE old SET a = 0")
        cursor = connection.cursor().execute("SELECT a, b FROM old")
        self.assertEqual((cursor.description[1][0], cursor.fetchmany(5)), ("b", [("x;y", 1), ("z", 2)]))

    def check_row_ids_and_factories(self, store):
        store.connection.execute("CREATE TABLE letters (id INTEGER PRIMARY KEY, body TEXT)")
        store.connection.execute("CREATE TEXT INDEX letters_text ON letters (body)")
        self.assertEqual(store.connection.execute("INSERT INTO letters VALUES (41, 'many other words')").lastrowid, 41)
        self.assertEqual(store.connection.execute("INSERT INTO letters (body) VALUES (?)", ["hello"]).lastrowid, 42)
        select = "SELECT id, body FROM letters WHERE id = 42"
        store.connection.row_factory = sqlite3.Row
        self.assertEqual(dict(store.connection.execute(select).fetchone()), {"id": 42, "body": "hello"})
        store.connection.row_factory = lambda cursor, row: (cursor.description[1][0], row[1])
        self.assertEqual(store.connection.execute(select).fetchall(), [("body", "hello")])
        self.assertEqual(store.first(select), (42, "hello"))

    def check_first(self, store):
        endless = "WITH RECURSIVE c(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM c) SELECT n FROM c"
        for ending in ("", " ;\n", " -- limit", " /* open", " WHERE n <> 'limit'", " LIMIT 2"):
            self.assertEqual(store.first(endless + ending), (1,))
        self.assertEqual(store.first("SELECT 1 UNION ALL SELECT json(?)", "malformed"), (1,))
        self.assertEqual(store.first("SELECT 1 UNION VALUES (2)"), (1,))
        store.execute("CREATE TABLE pair (n)")
        store.first("WITH c AS (VALUES (1), (2)) INSERT INTO pair SELECT * FROM c RETURNING n")
        self.assertEqual(store.first("SELECT count(*) FROM pair"), (2,))
        with store.calling("write", 1_000_000, (1, 2)):
            self.assertRaises(StoreError, store.first, "SELECT 1; SELECT 2")
        self.assertIsNone(limited(None))
