//! Definitions that an earlier version has stored stay usable, although they could not be created now.

use rusqlite::Connection;
use telegraft_ports::Digest;
use telegraft_proto::internal::{Rollback, command::Body, rollback::Way};

use crate::probe::{PROBE, Probe, Rig, call};

const DUE: &str =
    "CREATE TABLE IF NOT EXISTS due(k, at DEFAULT (datetime('now', 'localtime')), id DEFAULT (abs(1, 2)))";
const HOURS: &str = "CREATE VIEW hours AS SELECT time(at, 'utc') FROM due";

#[test]
fn a_schema_with_sql_that_cannot_run_is_opened_migrated_and_restored() {
    assert!(Rig::probe().one(call("exec", DUE)).is_err());
    let rig = Rig::probe();
    Connection::open(rig.dir.join("machine.db")).unwrap().execute_batch(format!("{DUE}; {HOURS}")).unwrap();
    let mut rig = rig.reopen();
    rig.one(call("exec", "INSERT INTO due VALUES (1, 'noon', 7)")).unwrap();

    rig.install(&Probe { schema: 2, init: [DUE, ""], ..PROBE }.build(), false);
    for sql in [
        "ALTER TABLE due ADD COLUMN note DEFAULT ('none')",
        "ALTER TABLE due RENAME COLUMN k TO number",
        "CREATE INDEX due_at ON due(at)",
        "CREATE TRIGGER noted AFTER INSERT ON due BEGIN SELECT 1; END",
        "ALTER TABLE due DROP COLUMN id",
        "DROP VIEW hours",
    ] {
        rig.one(call("exec", sql)).expect(sql);
    }

    let digest = Digest::of(&PROBE.build()).0.to_vec().into();
    rig.one(Body::Rollback(Rollback { digest, way: Way::KeptState.into(), ..Rollback::default() })).unwrap();
    assert_eq!(rig.text("SELECT k || at || id FROM due"), "1noon7");
}
