"""A native test chooses the caller of writes and reads, subscribes, fires alarms, and searches texts."""

import unittest

from module import HEAR, ONES, TENS, module
from telegraft import Backfill, Caller, Context, Failure, Migration, Module
from telegraft.testing import Machine


class Callers(unittest.TestCase):
    def test_a_test_chooses_the_caller(self):
        machine = Machine(module)
        with self.assertRaisesRegex(Failure, "UNAUTHENTICATED"):
            machine.apply("Enter", role="admin")
        machine.call_as(Caller("ada", roles=["admin"], claims={"team": "a"}))
        for visitor in machine.apply("Enter", role="admin"), machine.read("Look"):
            self.assertEqual((visitor.principal, visitor.kind, list(visitor.claims)), ("ada", "token", ["team=a"]))
        context = Context(1, 1, (2, 3))
        self.assertNotEqual(next(context.ids()), next(context.ids()))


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


class Rechecks(unittest.TestCase):
    def test_a_recheck_selects_again_as_the_subscriber_and_may_end_the_subscription(self):
        keys = {"ada": ["door"], "bob": ["door"]}
        guarded = Module([])

        @guarded.query
        def hear(_store, context, _bell):
            if context.caller().principal not in keys:
                raise Failure("PERMISSION_DENIED", "not a member")
            return {"keys": keys[context.caller().principal]}

        @guarded.command
        def ring(store, _context, bell):
            HEAR.emit(store, "door", {"key": "before"})
            HEAR.recheck(store, bell.key)
            HEAR.emit(store, "door", {"key": "after"})
            HEAR.emit(store, "tower", {"key": "tower"})

        def heard(subscriber):
            return [peal.key for peal in subscriber.receive()]

        machine = Machine(guarded)
        ada, bob = (machine.call_as(Caller(name)).subscribe("Hear") for name in keys)
        keys = {"bob": ["door", "tower"]}
        machine.apply("Ring", key="other")
        self.assertEqual([heard(ada), heard(bob)], [["before", "after"]] * 2)
        machine.apply("Ring", key="door")
        self.assertEqual(machine.store.emitted[1], ("unfollow", "Odd_Names.V1.Users/Hear/door", "telegraft/recheck"))
        self.assertEqual([heard(ada), heard(bob)], [["before"], ["before", "after", "tower"]])
        keys["ada"] = ["door"]
        machine.apply("Ring", key="door")
        self.assertRaisesRegex(Failure, "PERMISSION_DENIED", ada.receive)


class TextIndexes(unittest.TestCase):
    def test_their_migrations_run_and_a_search_finds_their_rows(self):
        def up(store):
            store.execute("CREATE TABLE issues (id INTEGER PRIMARY KEY, title TEXT)")
            store.execute("INSERT INTO issues VALUES (1, 'text_search(') -- text_snippet(")
            store.execute('/* On titles. */ create text index "by title"\non issues(title)')
            store.execute("CREATE TEXT INDEX issues_text ON issues (title) DEFERRED")

        def down(store):
            for dropped in 'TEXT INDEX "by title"', "TEXT INDEX issues_text", "TEXT INDEX IF EXISTS gone", "TABLE issues":
                store.execute(f"DROP {dropped}")

        backfill = Backfill("search", table="issues_text", key="id", set="in_index = 1")
        machine = Machine(Module([id, Migration(up, down, [backfill])]))
        machine.advance(1)
        self.assertEqual((backfill.is_done(machine.store), machine.alarms()), (True, []))
        self.assertEqual(machine.store.query("SELECT found.id FROM text_search(issues_text, ?, 'prefix') AS found", "TEX"), [(1,)])
        machine.downgrade(1)
        self.assertEqual(machine.store.query("SELECT name FROM sqlite_schema"), [])


class Names(unittest.TestCase):
    def test_a_dict_has_the_names_of_the_proto_file_at_every_depth(self) -> None:
        inner = {"self": "a", "Clear": "b", "Clear_": "c", "_fields": "d"}
        nested = {"has_own_property": inner, "is_prototype_of": [inner], "to_locale_string": {"self": inner}}
        reply = Machine(module).apply("Name", **inner, **nested)
        for names in reply, reply.has_own_property, reply.is_prototype_of[0], reply.to_locale_string["self"]:
            self.assertEqual([names.self, names.self_, names.Clear__, names.Clear_, names._fields_], list("aabcd"))
        self.assertEqual(Machine(module).apply("Name", self_="e").self, "e")


class NamedMigrations(unittest.TestCase):
    def test_a_migration_has_the_three_elements_that_it_had_before_names(self) -> None:
        migration = Migration(id, backfills=[ONES], name="first")
        self.assertEqual(tuple(migration), (id, None, [ONES]))
        self.assertEqual(Migration._field_defaults, {"down": None, "backfills": ()})

    def test_a_changed_copy_of_a_migration_keeps_its_name_and_its_class(self) -> None:
        class OwnMigration(Migration):
            pass

        migration = OwnMigration(id, name="first")
        for changed in [migration._replace(down=id), migration.__replace__(down=id)]:
            self.assertEqual((type(changed), changed.name, changed.down), (OwnMigration, "first", id))
        self.assertEqual(migration._replace(name="second").name, "second")

    def test_a_merged_one_runs_once_with_its_backfill_and_is_undone_first(self) -> None:
        def adding(name: str) -> Migration:
            return Migration(
                lambda store: store.execute("INSERT INTO services VALUES (?)", name),
                lambda store: store.execute("DELETE FROM services WHERE lower(name) = ?", name),
                name=name,
            )

        create = Migration(lambda store: store.execute("CREATE TABLE services (name TEXT)"))
        massage = adding("massage")
        yoga = adding("yoga")._replace(backfills=[Backfill("upper", table="services", key="rowid", set="name = upper(name)")])
        store = Machine(Module([create, massage])).store
        with self.assertRaisesRegex(Failure, "massage has run, and this version does not have it"):
            Machine(Module([create, adding("renamed"), yoga]), store).upgrade(2)
        with self.assertRaisesRegex(LookupError, "migration 3 needs a name"):
            Module([create, massage, yoga.up])
        merged = Machine(Module([create, yoga, massage]), store)
        merged.upgrade(2)
        merged.advance(1)
        self.assertEqual(store.query("SELECT name FROM services ORDER BY rowid"), [("MASSAGE",), ("YOGA",)])
        merged.downgrade(2)
        self.assertEqual(store.query("SELECT name FROM services"), [("MASSAGE",)])


class Backfills(unittest.TestCase):
    def test_they_run_in_steps_stop_at_a_bad_row_end_with_a_rollback_and_are_finished_by_a_later_migration(self):
        machine = Machine(module)
        store = machine.store

        def count(visits):
            return store.first("SELECT count(*) FROM cells WHERE visits = ?", visits)[0]

        self.assertEqual((TENS.is_done(store), machine.alarms()), (True, []))
        store.execute("""WITH RECURSIVE s(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM s WHERE i < 249)
            INSERT INTO cells SELECT i / 100, (1 << 62) + i, iif(i = 170, -5, 0) FROM s""")
        machine.downgrade(1)
        machine.upgrade(1)
        self.assertEqual((ONES.is_done(store), count(0)), (False, 249))
        machine.advance(3_600)
        self.assertEqual((ONES.is_done(store), TENS.is_done(store), count(11)), (True, False, 170))
        self.assertEqual([(alarm.due_us, alarm.failure.code) for alarm in machine.alarms()], [(None, "ABORTED")])
        machine.downgrade(1)
        self.assertEqual((TENS.is_done(store), machine.alarms()), (True, []))

        store.execute("UPDATE cells SET visits = 0")
        machine.upgrade(1)
        newer = Module([id, Migration(id, backfills=[ONES, TENS]), lambda _: self.assertEqual(count(11), 250)])
        Machine(newer, store).upgrade(2)
        self.assertEqual((TENS.is_done(store), machine.alarms()), (True, []))


class Steps:
    """A module whose `init` calls a function with the store."""

    def init(self, store, _context, step):
        if step:
            step(store)


class AsOnAHost(unittest.TestCase):
    def test_an_alarm_for_a_past_time_counts_as_set_for_the_time_of_its_write(self):
        machine = Machine(Steps())
        machine.upgrade(lambda store: [store.set_alarm("c", 2), store.set_alarm("b", 3)])
        machine.time_us += 1
        machine.upgrade(lambda store: store.set_alarm("a", 1))
        self.assertEqual([alarm.name for alarm in machine.alarms()], ["b", "c", "a"])

    def test_a_call_that_breaks_a_limit_fails_even_if_it_catches_that(self):
        for step, code in [
            (lambda store: store.emit(""), "ABORTED"),
            (lambda store: store.emit("é" * 129), "ABORTED"),
            (lambda store: store.follow("x", "changes/users"), "ABORTED"),
            (lambda store: store.cancel_alarm("a\nb"), "ABORTED"),
            (lambda store: store.emit("x", bytes((1 << 20) + 1)), "RESOURCE_EXHAUSTED"),
            (lambda store: store.set_alarm("x", 1, bytes((64 << 10) + 1)), "RESOURCE_EXHAUSTED"),
            (lambda store: [store.emit("x", bytes(1 << 20)) for _ in range(4)], "RESOURCE_EXHAUSTED"),
            (lambda store: [store.emit("x") for _ in range(10_001)], "RESOURCE_EXHAUSTED"),
        ]:
            machine = Machine(Steps())
            with self.assertRaisesRegex(Failure, code):
                machine.upgrade(lambda store: self.assertRaises(Failure, step, store))
        machine.upgrade(lambda store: [store.emit("x" * 256) for _ in range(10_000)])
        self.assertEqual(len(machine.events()), 10_000)
