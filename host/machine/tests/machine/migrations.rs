//! What a dry run says of migrations: the data that they lose, and whether they continue those that have run.

use std::fmt::Write as _;

use telegraft_machine::trial::{Candidate, DryRun, TrialError};
use telegraft_ports::{Cause, Digest};
use telegraft_proto::{
    internal::{Activate, command::Body},
    v1::{EditedMigration, ValueExample, data_loss::Reason, edited_migration::Kind},
};

use crate::{
    probe::{PROBE, Probe, call, message, whole},
    trial::{LoggedRig, candidate, dry_run},
};

/// Where the probe's memory is free for a text, and for the parameters of a statement.
const SQL_ADDRESS: usize = 0x8000;
const TEXT_ADDRESS: usize = 0x9000;
const PARAMS_ADDRESS: usize = 0xa000;

/// Wasm text that writes bytes to the memory.
fn store(address: usize, bytes: &[u8]) -> String {
    let mut text = String::new();
    for (offset, byte) in bytes.iter().enumerate() {
        write!(text, "(i32.store8 (i32.const {}) (i32.const {byte}))", address + offset).unwrap();
    }
    text
}

/// Wasm text that runs a statement, and returns its failure. Its parameters follow it, each after ` | `: numbers, and
/// at most one text that is not empty.
fn execute(statement: &str) -> String {
    let mut parts = statement.split(" | ");
    let sql = parts.next().unwrap();
    let mut text = store(SQL_ADDRESS, sql.as_bytes());
    let mut params = Vec::new();
    for param in parts {
        if let Ok(number) = param.parse::<u64>() {
            params.extend([1, number]);
        } else {
            text += &store(TEXT_ADDRESS, param.as_bytes());
            params.extend([3, ((param.len() as u64) << 32) | TEXT_ADDRESS as u64]);
        }
    }
    text += &store(PARAMS_ADDRESS, &params.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>());
    format!(
        "{text} (call $execute (i32.const {SQL_ADDRESS}) (i32.const {}) (i32.const {PARAMS_ADDRESS}) (i32.const {}) (i32.const 0x100))
         (if (i32.load8_u (i32.const 0x100)) (then (return (call $store_failure (i32.const 0x108)))))",
        sql.len(),
        params.len() / 2
    )
}

/// A module with numbered migrations. Each has statements that are separated by semicolons.
pub fn with_migrations(migrations: &[&str]) -> Probe {
    let mut init = String::new();
    for (place, migration) in migrations.iter().enumerate() {
        let statements: String = migration.split(';').map(|statement| execute(statement.trim())).collect();
        let is_pending = format!("(i32.le_u (i32.mul (local.get $some) (local.get $from)) (i32.const {place}))");
        write!(init, "(if {is_pending} (then {statements}))").unwrap();
    }
    Probe { schema: u32::try_from(migrations.len()).unwrap(), init: ["", ""], init_text: init.leak(), ..PROBE }
}

const SCHEMA: &str = "CREATE TABLE rooms (id INTEGER PRIMARY KEY, name TEXT);
    CREATE TABLE bookings (id INTEGER PRIMARY KEY, room INTEGER REFERENCES rooms ON DELETE CASCADE, minutes INTEGER, note TEXT, unused)";

/// Two rooms with ten bookings, of which four have a note.
fn bookings() -> LoggedRig {
    let mut logged = LoggedRig::empty();
    logged.install(&with_migrations(&[SCHEMA]));
    for sql in [
        "INSERT INTO rooms VALUES (71, 'east'), (72, 'west')",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10)
         INSERT INTO bookings SELECT i, 71 + i % 2, 15 * i, iif(i <= 4, 'note ' || i, NULL), NULL FROM n",
    ] {
        logged.one(call("execute", sql)).unwrap();
    }
    logged
}

fn losses(logged: &LoggedRig, migration: &str) -> String {
    let run = logged.dry_run(&with_migrations(&[SCHEMA, migration])).unwrap();
    assert_eq!((&run.activation.refused, &run.edited), (&None, &None), "{migration}");
    let losses = run.data_losses.iter().map(|loss| format!("{} {} {}", loss.count, loss.table, loss.column));
    losses.map(|loss| loss.trim().to_owned()).collect::<Vec<_>>().join(", ")
}

/// The four steps that replace the bookings by a table with these columns.
fn replacement(columns: &str, copy: &str) -> String {
    format!(
        "CREATE TABLE b (id INTEGER PRIMARY KEY, {columns}); INSERT INTO b {copy}; DROP TABLE bookings;
         ALTER TABLE b RENAME TO bookings"
    )
}

#[test]
fn a_dry_run_counts_the_rows_and_values_that_a_migration_loses() {
    let logged = bookings();
    let all_columns = "room, minutes DEFAULT 0, note, unused";
    for (migration, expected) in [
        (&*replacement(all_columns, "SELECT * FROM b"), "10 bookings"),
        (&replacement(all_columns, "SELECT * FROM bookings WHERE id > 3"), "3 bookings"),
        (&replacement("room, minutes", "SELECT id, room, minutes FROM bookings"), "4 bookings note"),
        (&replacement(all_columns, "(id, room) SELECT id, room FROM bookings"), "10 bookings minutes, 4 bookings note"),
        ("DROP TABLE bookings", "10 bookings"),
        ("DROP TABLE bookings; CREATE TABLE bookings (id INTEGER PRIMARY KEY, room, minutes, note)", "10 bookings"),
        ("ALTER TABLE bookings DROP COLUMN note", "4 bookings note"),
        ("ALTER TABLE bookings DROP COLUMN note; ALTER TABLE bookings ADD COLUMN note TEXT", "4 bookings note"),
        ("ALTER TABLE bookings DROP COLUMN note; ALTER TABLE bookings ADD COLUMN remark TEXT", "4 bookings note"),
        (
            "CREATE TABLE b AS SELECT * FROM bookings; DROP TABLE bookings; ALTER TABLE b RENAME TO bookings",
            "1 bookings PRIMARY_KEY",
        ),
        ("DELETE FROM bookings", "10 bookings"),
        ("DELETE FROM rooms WHERE id = 71", "5 bookings, 1 rooms"),
        ("REPLACE INTO bookings (id, room, minutes) VALUES (1, 71, 5)", "1 bookings note"),
        ("ALTER TABLE bookings RENAME TO visits; UPDATE visits SET id = id + 100", "10 bookings"),
        ("CREATE TEXT INDEX by_note ON bookings (note); UPDATE bookings SET note = 'x'", "4 bookings note"),
        ("DELETE FROM bookings WHERE id = 1; INSERT INTO bookings (id) VALUES (20), (21)", "1 bookings"),
        ("ALTER TABLE bookings RENAME TO b; DELETE FROM b WHERE id < 3", "2 bookings"),
    ] {
        assert_eq!(losses(&logged, migration), expected, "{migration}");
    }
    assert_eq!(logged.rig.number("SELECT count(*) FROM bookings"), 10);
    logged.nothing_is_left();
}

#[test]
fn a_column_that_is_reset_to_its_default_is_lost_although_it_had_one_distinct_value() {
    let mut logged = bookings();
    logged.one(call("execute", "UPDATE bookings SET minutes = 30, note = 'EUR'")).unwrap();
    let without_minutes = "(id, room, note) SELECT id, room, note FROM bookings";
    let without_note = "(id, room, minutes) SELECT id, room, minutes FROM bookings";
    for (columns, copy, expected) in [
        ("room, minutes DEFAULT 0, note", without_minutes, "10 bookings minutes"),
        ("room, minutes REAL DEFAULT '0.0', note", without_minutes, "10 bookings minutes"),
        ("room, minutes DEFAULT (2 * 30), note", without_minutes, "10 bookings minutes"),
        ("room, minutes, note DEFAULT ''", without_note, "10 bookings note"),
        ("room, minutes REAL DEFAULT 30, note", without_minutes, ""),
        ("room, minutes DEFAULT 0, note DEFAULT ''", "SELECT id, room, minutes * 60, lower(note) FROM bookings", ""),
    ] {
        assert_eq!(losses(&logged, &replacement(columns, copy)), expected, "{columns}");
    }
}

#[test]
fn lost_rows_do_not_hide_a_column_that_is_reset_to_its_default() {
    let logged = bookings();
    let wiping = replacement(
        "room, minutes DEFAULT 0, note",
        "(id, room, note) SELECT id, room, note FROM bookings WHERE id < 8",
    );
    assert_eq!(losses(&logged, &wiping), "3 bookings, 7 bookings minutes");
    let one_room =
        replacement("room DEFAULT 71, minutes, note", "SELECT id, room, minutes, note FROM bookings WHERE room = 71");
    assert_eq!(losses(&logged, &one_room), "5 bookings");
}

#[test]
fn renames_copies_and_empty_columns_are_no_loss() {
    let logged = bookings();
    for migration in [
        &*replacement("room, minutes CHECK (minutes > 0), note, unused", "SELECT * FROM bookings"),
        &replacement("room, duration, remark", "SELECT id, room, minutes, note FROM bookings"),
        &replacement("room, minutes REAL, note", "SELECT id, room, minutes * 1.5, ifnull(note, '') FROM bookings"),
        "CREATE TABLE r (id INTEGER PRIMARY KEY, name TEXT NOT NULL); INSERT INTO r SELECT * FROM rooms; DROP TABLE rooms;
         ALTER TABLE r RENAME TO rooms",
        "ALTER TABLE bookings RENAME TO old; CREATE TABLE bookings AS SELECT * FROM old; DROP TABLE old;
         CREATE UNIQUE INDEX ids ON bookings (id)",
        "CREATE TABLE archive AS SELECT * FROM bookings; DROP TABLE bookings; CREATE TABLE bookings (id PRIMARY KEY)",
        "ALTER TABLE bookings RENAME TO visits; UPDATE visits SET minutes = minutes + 1",
        "ALTER TABLE bookings RENAME COLUMN minutes TO seconds; UPDATE bookings SET seconds = seconds * 60;
         ALTER TABLE bookings DROP COLUMN unused",
        "ALTER TABLE bookings ADD COLUMN remark; UPDATE bookings SET remark = note; ALTER TABLE bookings DROP COLUMN note",
        "CREATE TABLE notes AS SELECT id, note FROM bookings WHERE note NOT NULL; ALTER TABLE bookings DROP COLUMN note",
        "CREATE TABLE scratch AS SELECT * FROM bookings; DELETE FROM scratch; DROP TABLE scratch",
        "REPLACE INTO bookings (id, room, minutes) VALUES (10, 71, 5)",
        "CREATE TEXT INDEX by_note ON bookings (note); UPDATE bookings SET note = upper(note); DROP TEXT INDEX by_note",
    ] {
        assert_eq!(losses(&logged, migration), "", "{migration}");
    }
}

#[test]
fn a_downgrade_is_compared_like_a_migration() {
    let mut logged = LoggedRig::empty();
    let downgrade = "UPDATE rooms SET name = nullif(upper(name), 'WEST')";
    logged.install(&Probe {
        downgrade,
        ..with_migrations(&[SCHEMA, "INSERT INTO rooms VALUES (1, 'east'), (2, 'west')"])
    });
    let run = dry_run(&logged.rig, &Candidate { returns: true, ..candidate(&with_migrations(&[SCHEMA])) }).unwrap();
    let example = |key: &str, before: &str, after: &str| {
        Some(ValueExample { key: key.to_owned(), before: before.to_owned(), after: after.to_owned() })
    };
    let [loss] = &run.data_losses[..] else { panic!("{run:?}") };
    assert_eq!((loss.count, loss.reason(), &loss.example), (1, Reason::Erased, &example("id = 2", "'west'", "NULL")));
    let [change] = &run.value_changes[..] else { panic!("{run:?}") };
    assert_eq!((change.count, &change.example), (2, &example("id = 1", "'east'", "'EAST'")));
    logged.nothing_is_left();
}

/// What a machine that has run the `old` migrations says of the `new` ones.
fn dry_run_after(old: &[&str], new: &[&str]) -> DryRun {
    let mut logged = LoggedRig::empty();
    logged.install(&with_migrations(old));
    logged.dry_run(&with_migrations(new)).unwrap()
}

fn edited(old: &[&str], new: &[&str]) -> Option<EditedMigration> {
    let run = dry_run_after(old, new);
    run.edited.or(run.edited_parameters)
}

const CREATE: &str = "CREATE TABLE services (name TEXT)";
const MASSAGE: &str = "INSERT INTO services VALUES (?) | massage";
const YOGA: &str = "INSERT INTO services VALUES (?) | yoga";

#[test]
fn a_numbered_migration_that_a_merge_has_displaced_is_told_from_an_edited_one() {
    let summary = |old: &[&str], new: &[&str]| edited(old, new).map(|one| (one.number, one.kind()));
    let price = "ALTER TABLE services ADD COLUMN price";
    let room = "ALTER TABLE services ADD COLUMN room";
    assert_eq!(summary(&[CREATE, MASSAGE], &[CREATE, MASSAGE, YOGA]), None);
    assert_eq!(summary(&[CREATE, MASSAGE], &[CREATE, YOGA, MASSAGE]), Some((2, Kind::Displaced)));
    assert_eq!(summary(&[CREATE, price], &[CREATE, room, price]), Some((2, Kind::Displaced)));
    assert_eq!(summary(&[CREATE, MASSAGE], &[CREATE, YOGA]), Some((2, Kind::Unspecified)));
    assert_eq!(summary(&[CREATE, price], &[CREATE, room, MASSAGE]), Some((2, Kind::Unspecified)));
}

/// A host of 0.5.0 that plans a deployment refuses any edited migration, and has deployed other parameters.
#[test]
fn an_edit_of_only_parameters_is_reported_apart_from_edited_migrations() {
    let parameters = dry_run_after(&[CREATE, MASSAGE], &[CREATE, YOGA]);
    assert_eq!(parameters.edited, None);
    assert_eq!(parameters.edited_parameters.unwrap().is, "INSERT INTO services VALUES (?) with 'yoga'");
    let statement = dry_run_after(&[CREATE, MASSAGE], &[CREATE, "DELETE FROM services"]);
    assert_eq!(statement.edited.unwrap().is, "DELETE FROM services");
    assert_eq!(statement.edited_parameters, None);
}

#[test]
fn a_migration_that_has_failed_on_a_copy_never_takes_effect() {
    let mut logged = bookings();
    let modules = logged.fingerprint().2;
    let mut activate = |migration| {
        let module = with_migrations(&[SCHEMA, migration]).build();
        logged.one(whole(&module)).unwrap();
        let digest = Digest::of(&module).0.to_vec().into();
        logged.one(Body::Activate(Activate { digest, has_failed_trial: true, ..Activate::default() }))
    };
    assert!(message(&activate("DELETE FROM missing")).contains("no such table"));
    assert_eq!(activate("DELETE FROM bookings").unwrap_err().cause, Cause::FailedTrial);
    assert_eq!(logged.rig.number("SELECT count(*) FROM bookings"), 10);
    assert!(logged.fingerprint().2.contains(&modules[0]));
}

/// A migration with the record that a guest library makes of it.
fn named(number: u32, name: &str, statements: &str) -> String {
    format!(
        "CREATE TABLE IF NOT EXISTS telegraft_migrations (module, position PRIMARY KEY, name);
         REPLACE INTO telegraft_migrations VALUES ('probe', ? + ?, ?) | 0 | {number} | {name}; {statements}"
    )
}

#[test]
fn named_migrations_are_compared_by_their_names() {
    let price = "ALTER TABLE services ADD COLUMN price";
    let seed = "INSERT INTO services (name) VALUES ('yoga')";
    let first = named(2, "seed", seed);
    assert_eq!(edited(&[CREATE, seed], &[CREATE, &first]), None);

    let missing = edited(&[CREATE, &first], &[CREATE, &named(2, "price", price)]).unwrap();
    assert_eq!((missing.kind(), &*missing.name), (Kind::Missing, "seed"));

    let second = named(3, "price", price);
    assert_eq!(edited(&[CREATE, &first, &second], &[CREATE, &named(2, "price", price), &named(3, "seed", seed)]), None);

    let other_seed = named(3, "seed", "DELETE FROM services");
    let changed = edited(&[CREATE, &first, &second], &[CREATE, &named(2, "price", price), &other_seed]).unwrap();
    assert_eq!((changed.kind(), &*changed.name, &*changed.was), (Kind::Unspecified, "seed", seed));
}

/// A module with these named migrations after the first. Like a guest library, it runs those that the machine has not
/// recorded. The machine has run no other than `first_run`.
fn merged(first_run: &str, list: &[(&str, &str)]) -> Probe {
    let numbered = |order: &[(&str, &str)]| {
        let migrations: Vec<_> = (2..).zip(order).map(|(number, (name, sql))| named(number, name, sql)).collect();
        with_migrations(&[CREATE].into_iter().chain(migrations.iter().map(String::as_str)).collect::<Vec<_>>())
    };
    let mut machine_order = list.to_vec();
    machine_order.sort_by_key(|(name, _)| *name != first_run);
    let of_list = numbered(list);
    let of_machine = numbered(&machine_order);
    let init = format!("(if (local.get $some) (then {}) (else {}))", of_machine.init_text, of_list.init_text);
    Probe { init_text: init.leak(), ..of_list }
}

#[test]
fn a_merge_must_give_the_machine_the_schema_of_its_list() {
    let replace =
        |columns: &str| format!("CREATE TABLE s ({columns}); DROP TABLE services; ALTER TABLE s RENAME TO services");
    let difference = |deployed: &str, others: &[(&str, &str)]| {
        let mut logged = LoggedRig::empty();
        logged.install(&with_migrations(&[CREATE, &named(2, "deployed", deployed)]));
        let mut list = others.to_vec();
        list.insert(1, ("deployed", deployed));
        let run = logged.dry_run(&merged("deployed", &list)).unwrap();
        assert_eq!(run.activation.refused, None);
        let edit = run.edited?;
        assert_eq!((edit.kind(), edit.number, &*edit.name), (Kind::OtherSchema, 2, others[0].0));
        Some(format!("{} | {}", edit.was, edit.is))
    };
    let check = replace("name TEXT CHECK (name <> '')");
    let note = "ALTER TABLE services ADD COLUMN note TEXT";
    for (deployed, expected) in [
        (note, " | in table services, note text"),
        ("CREATE INDEX by_name ON services (name)", " | create index by_name on services(name)"),
        (
            &replace("name TEXT UNIQUE"),
            "in table services, name text check(name<>'') | in table services, name text unique",
        ),
    ] {
        assert_eq!(difference(deployed, &[("check", &check)]).as_deref(), Some(expected));
    }
    assert_eq!(difference(note, &[("price", "ALTER TABLE services ADD COLUMN price")]), None);
    let repair = replace("name TEXT CHECK (name <> ''), note TEXT");
    assert_eq!(difference(note, &[("check", &check), ("repair", &repair)]), None);
}

/// A module that runs a statement so many times before its two migrations.
fn after_statements(count: u32, version: &'static str, last_migration: &str) -> Probe {
    const COUNTER_ADDRESS: usize = 0xb000;
    let counter = format!("(i32.load (i32.const {COUNTER_ADDRESS}))");
    let sql = format!("CREATE TABLE IF NOT EXISTS seeds (name) -- {}", "-".repeat(1_000));
    let first_run = execute(&sql);
    let next_run = &first_run[first_run.find("(call $execute").unwrap()..];
    let many_statements = format!(
        "{first_run} (loop $again {next_run} (i32.store (i32.const {COUNTER_ADDRESS}) (i32.add {counter} (i32.const 1)))
         (br_if $again (i32.lt_u {counter} (i32.const {count}))))"
    );
    let probe = with_migrations(&[CREATE, last_migration]);
    Probe { version, init_text: format!("{many_statements} {}", probe.init_text).leak(), ..probe }
}

#[test]
fn an_edit_is_found_after_thousands_of_statements_and_in_a_long_parameter() {
    let mut logged = LoggedRig::empty();
    logged.install(&after_statements(2_100, "first", MASSAGE));
    let edited = logged.dry_run(&after_statements(2_100, "edited", "DELETE FROM services")).unwrap().edited;
    assert_eq!(edited.unwrap().is, "DELETE FROM services");

    let seed = |end| with_migrations(&[CREATE, &format!("INSERT INTO services VALUES (?) | {}{end}", "a".repeat(300))]);
    let mut logged = LoggedRig::empty();
    logged.install(&seed("b"));
    assert!(logged.dry_run(&seed("c")).unwrap().edited_parameters.unwrap().is.ends_with("ac'"));
}

#[test]
fn migrations_that_are_too_long_to_compare_do_not_pass_as_unchanged() {
    let mut logged = LoggedRig::empty();
    logged.install(&after_statements(1, "first", MASSAGE));
    let refusal = logged.dry_run(&after_statements(17_000, "long", MASSAGE)).err();
    assert!(matches!(refusal, Some(TrialError::LongMigrations { mebibytes_max: 16 })), "{refusal:?}");
}

#[test]
fn a_name_is_missed_after_any_number_of_statements() {
    let module = |version, last_migration: &str| after_statements(2_100, version, last_migration);
    let mut logged = LoggedRig::empty();
    logged.install(&module("first", &named(2, "massage", MASSAGE)));
    let missing = logged.dry_run(&module("branch", &named(2, "yoga", YOGA))).unwrap().edited.unwrap();
    assert_eq!((missing.kind(), &*missing.name), (Kind::Missing, "massage"));
    assert_eq!(logged.dry_run(&module("next", &named(2, "massage", MASSAGE))).unwrap().edited, None);
}

#[test]
fn a_migration_whose_name_is_not_recorded_yet_must_keep_its_position() {
    let mut logged = LoggedRig::empty();
    logged.install(&with_migrations(&[CREATE, MASSAGE]));
    logged.install(&with_migrations(&[CREATE, &named(2, "massage", MASSAGE)]));
    let merged = with_migrations(&[CREATE, &named(2, "yoga", YOGA), &named(3, "massage", MASSAGE)]);
    assert_eq!(logged.dry_run(&merged).unwrap().edited_parameters.map(|one| one.kind()), Some(Kind::Displaced));
}

#[test]
fn a_recorded_name_is_missed_although_the_active_module_lacks_it_too() {
    let yoga = named(2, "yoga", YOGA);
    let mut logged = LoggedRig::empty();
    logged.install(&with_migrations(&[CREATE, &named(2, "massage", MASSAGE)]));
    logged.install(&with_migrations(&[CREATE, &yoga]));
    let next = Probe { version: "next", ..with_migrations(&[CREATE, &yoga]) };
    let missing = logged.dry_run(&next).unwrap().edited.unwrap();
    assert_eq!((missing.kind(), &*missing.name), (Kind::Missing, "massage"));
}

#[test]
fn a_recorded_name_is_missed_in_a_return_and_after_a_module_of_another_name() {
    let massage = with_migrations(&[CREATE, &named(2, "massage", MASSAGE)]);
    let yoga = with_migrations(&[CREATE, &named(2, "yoga", YOGA)]);
    let summary = |run: DryRun| run.edited.map(|edit| (edit.kind(), edit.name));
    let missing = Some((Kind::Missing, "massage".to_owned()));
    let mut logged = LoggedRig::empty();
    logged.install(&massage);
    assert_eq!(summary(dry_run(&logged.rig, &Candidate { returns: true, ..candidate(&yoga) }).unwrap()), missing);
    logged.install(&Probe { name: "other", ..PROBE });
    assert_eq!(summary(logged.dry_run(&yoga).unwrap()), missing);
    assert_eq!(summary(logged.dry_run(&massage).unwrap()), None);
}

#[test]
fn a_changed_name_is_reported_by_a_machine_that_has_not_recorded_it() {
    let massage = with_migrations(&[CREATE, &named(2, "massage", MASSAGE)]);
    let mut logged = LoggedRig::empty();
    logged.install(&with_migrations(&[CREATE, MASSAGE]));
    logged.install(&massage);
    let renamed = logged.dry_run(&with_migrations(&[CREATE, &named(2, "renamed", MASSAGE)])).unwrap();
    assert_eq!(renamed.edited, None);
    assert!(renamed.lacks_active_migration);
    let way_back = Candidate { returns: true, ..candidate(&with_migrations(&[CREATE, MASSAGE])) };
    assert!(!dry_run(&logged.rig, &way_back).unwrap().lacks_active_migration);
    assert!(!logged.dry_run(&Probe { version: "next", ..massage }).unwrap().lacks_active_migration);
}

#[test]
fn a_module_from_before_a_name_can_get_a_correction() {
    let mut logged = LoggedRig::empty();
    logged.install(&with_migrations(&[CREATE, &named(2, "massage", MASSAGE)]));
    logged.install(&with_migrations(&[CREATE, MASSAGE]));
    let run = logged.dry_run(&Probe { version: "next", ..with_migrations(&[CREATE, MASSAGE]) }).unwrap();
    assert_eq!((run.edited, run.edited_parameters), (None, None));
}

/// The migration that a return to `target` wrongly undoes, on a machine that was created with the migrations `active`.
fn undone_by_return(active: &[&str], target: &[&str]) -> Option<String> {
    let mut logged = LoggedRig::empty();
    logged.install(&Probe {
        downgrade: "DELETE FROM telegraft_migrations WHERE position > 2",
        ..with_migrations(active)
    });
    let run = dry_run(&logged.rig, &Candidate { returns: true, ..candidate(&with_migrations(target)) }).unwrap();
    assert_eq!(run.activation.refused, None);
    run.edited.inspect(|edit| assert_eq!(edit.kind(), Kind::Undone)).map(|edit| edit.name)
}

#[test]
fn a_return_must_not_undo_a_migration_that_its_target_has() {
    let yoga = named(2, "yoga", YOGA);
    let merged = [CREATE, &yoga, &named(3, "massage", MASSAGE)];
    assert_eq!(undone_by_return(&merged, &[CREATE, &named(2, "massage", MASSAGE)]).as_deref(), Some("massage"));
    assert_eq!(undone_by_return(&merged, &[CREATE, MASSAGE]).as_deref(), Some("massage"));
    assert_eq!(undone_by_return(&merged, &[CREATE, &yoga]), None);
    assert_eq!(undone_by_return(&merged, &[CREATE, YOGA]), None);
    // A return may undo an edit, and a later migration may repeat a statement.
    assert_eq!(undone_by_return(&merged, &[CREATE, "DELETE FROM services"]), None);
    assert_eq!(undone_by_return(&[CREATE, &yoga, &named(3, "again", YOGA)], &[CREATE, YOGA]), None);
}
