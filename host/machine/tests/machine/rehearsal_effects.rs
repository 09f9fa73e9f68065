//! A rehearsal compares what writes do besides replying: rows, events, alarms and calls.

use prost::Message as _;
use telegraft_machine::trial::Rehearsal;
use telegraft_modules::{BEACON, TELLER};
use telegraft_proto::internal::Command;
use telegraft_proto::{
    beacon::{Link, Script, SetAlarm, Step, step::Action},
    teller::TransferRequest,
};

use crate::{
    migrations::with_migrations,
    probe::{call, command},
    trial::LoggedRig,
};

const SCHEMA: &str = "CREATE TABLE totals (id INTEGER PRIMARY KEY, balance INTEGER); INSERT INTO totals VALUES (1, 0)";

fn summary(report: &Rehearsal) -> Vec<String> {
    let differences = report.effect_differences.iter();
    differences
        .map(|one| format!("{} {} x{}: {} / {}", one.kind, one.table, one.entries, one.before, one.after))
        .collect()
}

/// The differences of three deposits after a migration, and of a write that fails.
fn deposits_after(migration: &str) -> Vec<String> {
    let mut logged = LoggedRig::empty();
    logged.install(&with_migrations(&[SCHEMA]));
    for _ in 0..3 {
        logged.one(call("execute", "UPDATE totals SET balance = balance + 5")).unwrap();
    }
    logged.one(call("fail", "DELETE FROM totals")).unwrap_err();
    let (report, _) = logged.rehearse(&with_migrations(&[SCHEMA, migration]), 100).unwrap();
    assert_eq!((report.commands, report.differing), (4, 0), "{migration}: {:?}", report.activation.activation.refused);
    summary(&report)
}

#[test]
fn a_rehearsal_shows_the_first_row_that_differs_although_the_replies_are_equal() {
    assert_eq!(
        deposits_after("UPDATE totals SET balance = -10"),
        ["rows totals x3: writes id = 1, balance = 5 / writes id = 1, balance = -5"]
    );
}

#[test]
fn rows_are_compared_in_the_columns_that_both_modules_have() {
    for migration in [
        "ALTER TABLE totals ADD COLUMN currency DEFAULT 'EUR'",
        "ALTER TABLE totals RENAME COLUMN id TO account",
        "DROP TABLE totals; CREATE TABLE totals (balance REAL, id PRIMARY KEY) WITHOUT ROWID; INSERT INTO totals VALUES (0, 1)",
    ] {
        assert_eq!(deposits_after(migration), [""; 0], "{migration}");
    }
    assert_eq!(
        deposits_after("ALTER TABLE totals RENAME COLUMN id TO account; UPDATE totals SET account = 2").len(),
        1
    );
}

#[test]
fn values_that_land_in_swapped_columns_are_a_difference() {
    let schema = "CREATE TABLE transfers (payer, payee)";
    let mut logged = LoggedRig::empty();
    logged.install(&with_migrations(&[schema]));
    logged.one(call("execute", "INSERT INTO transfers VALUES ('ada', 'bob')")).unwrap();
    let swap = "DROP TABLE transfers; CREATE TABLE transfers (payee, payer)";
    let (report, _) = logged.rehearse(&with_migrations(&[schema, swap]), 100).unwrap();
    assert_eq!(
        summary(&report),
        ["rows transfers x1: writes payer = 'ada', payee = 'bob' / writes payer = 'bob', payee = 'ada'"]
    );
}

#[test]
fn too_many_rows_on_one_side_are_a_difference_and_on_both_sides_are_counted() {
    let columns: Vec<_> = (0..100).map(|number| format!("c{number}")).collect();
    let schema = format!("CREATE TABLE wide ({})", columns.join(", "));
    let mut logged = LoggedRig::empty();
    logged.install(&with_migrations(&[&schema]));
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 8000) INSERT INTO wide (c0) SELECT i FROM n";
    for sql in [fill, fill, fill, "DELETE FROM wide WHERE c0 > 0"] {
        logged.one(call("execute", sql)).unwrap();
    }
    let rehearse = |migration: &str| logged.rehearse(&with_migrations(&[&schema, migration]), 1).unwrap().0;

    let one_side = rehearse("DELETE FROM wide WHERE rowid > 1");
    assert_eq!(summary(&one_side), ["rows  x1: changes too many rows to compare them / changes 1 row"]);
    assert_eq!(one_side.oversized_entries, 0);
    let both_sides = rehearse("CREATE TABLE other (k)");
    assert_eq!(summary(&both_sides), [""; 0]);
    assert_eq!(both_sides.oversized_entries, 1);
}

/// A module in which one text is replaced by another of the same length.
fn patched(module: &[u8], from: &str, to: &str) -> &'static [u8] {
    let start = module.windows(from.len()).position(|window| window == from.as_bytes()).unwrap();
    let mut bytes = module.to_vec();
    bytes[start..start + from.len()].copy_from_slice(to.as_bytes());
    bytes.leak()
}

#[test]
fn a_rehearsal_compares_events_and_alarms() {
    let mut logged = LoggedRig::with(BEACON, false);
    let link = Link { key: "door".into(), other: "tower".into() };
    let alarm = SetAlarm { name: "bell".into(), at_us: 9_000_000_000_000_000, ..SetAlarm::default() };
    for actions in [vec![Action::Follow(link.clone())], vec![Action::Unfollow(link), Action::SetAlarm(alarm)]] {
        let steps = actions.into_iter().map(|action| Step { action: Some(action), repeats: 0 }).collect();
        logged.one(call("beacon.v1.Beacon/Run", Script { steps }.encode_to_vec())).unwrap();
    }
    assert_eq!(summary(&logged.rehearse_module(BEACON)), [""; 0]);

    let silent =
        logged.rehearse_module(patched(BEACON, "DELETE FROM links WHERE key =", "DELETE FROM links WHERE key >"));
    assert_eq!(silent.differing, 0);
    let [rows, events] = &summary(&silent)[..] else { panic!("{:?}", summary(&silent)) };
    assert_eq!(rows, "rows links x1: deletes or overwrites key = 'door', other = 'tower' / nothing of the kind");
    assert!(events.starts_with("events  x1: has ") && events.ends_with("tower / nothing of the kind"), "{events}");

    let failing = logged.rehearse_module(patched(BEACON, "DELETE FROM links", "DELETE FROM lynks"));
    let expected = "alarms  x1: sets the alarm bell to 9000000000000000 µs / nothing of the kind";
    assert_eq!(summary(&failing).last().unwrap(), expected);
}

#[test]
fn a_rehearsal_compares_outgoing_calls() {
    let mut logged = LoggedRig::with(TELLER, false);
    let transfer = TransferRequest { to: "bank".into(), amount: 5, ..TransferRequest::default() };
    let entry = command(logged.rig.next(), call("teller.v1.Teller/Transfer", transfer.encode_to_vec()));
    logged.command(Command { origin: 7, ..entry }).unwrap();
    assert_eq!(summary(&logged.rehearse_module(TELLER)), [""; 0]);

    let report = logged.rehearse_module(patched(TELLER, "receivers VALUES (?1, 1)", "receivers VALUES (?1, 2)"));
    let calls = report.effect_differences.iter().find(|one| one.kind == "calls").unwrap();
    assert_eq!(report.differing, 0);
    assert!(calls.before.contains("Teller/Credit of bank") && calls.before.ends_with(r"\x01"), "{calls:?}");
    assert!(calls.after.ends_with(r"\x02"), "{calls:?}");
}
