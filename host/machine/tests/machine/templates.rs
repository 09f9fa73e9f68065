//! The limits of templates: which ones a machine takes, and when its own stay.

use telegraft_proto::internal::{InheritSettings, InheritedLimits, Limits, command::Body};

use crate::probe::{Rig, set};

fn rows(rows: u64) -> Limits {
    Limits { rows, ..Limits::default() }
}

/// Gives the machine a template's limit that was set by `version`. Returns the limit that holds afterwards.
fn inherit(rig: &mut Rig, origin: &str, value: u64, version: u64) -> u64 {
    let limits = InheritedLimits { values: Some(rows(value)), set_at: Some(rows(version)), ..Default::default() };
    let entry =
        InheritSettings { origin: origin.into(), version, limits: Some(Box::new(limits)), ..Default::default() };
    rig.one(Body::InheritSettings(entry)).unwrap();
    rig.reader.limits().unwrap().limits.rows
}

#[test]
fn the_later_limit_wins_also_after_a_recovery_of_the_cluster() {
    let mut rig = Rig::probe();
    assert_eq!(inherit(&mut rig, "first.2", 100, 10), 100);
    rig.one(set(rows(500))).unwrap();
    assert_eq!(inherit(&mut rig, "recovered.2", 100, 10), 500);
    assert_eq!(inherit(&mut rig, "recovered.2", 200, 11), 200);
    // The versions of another cluster say nothing about this one's.
    assert_eq!(inherit(&mut rig, "other.7", 300, 5), 300);
}
