//! What several fuzz targets need: modules and databases that the tests of other crates make, and copies of a machine
//! that is ready to apply entries. Each target is a file in `src/bin`, named after what it reads.

#![cfg(feature = "targets")]
#![forbid(unsafe_code)]

#[path = "../../host/tools/scenario/tests/scenarios/fixture.rs"]
pub mod fixture;
#[path = "../../host/machine/tests/machine/probe.rs"]
pub mod probe;
#[path = "../../host/machine/tests/machine/transfer.rs"]
pub mod transfer;
#[path = "../../host/sqlite/tests/runner/world.rs"]
pub mod world;

use std::{fs, sync::LazyLock};

use arbitrary::Arbitrary;
use telegraft_ports::Machine as _;
use telegraft_proto::internal::Limits;
use tempfile::TempDir;

use self::{
    probe::{PROBE, Probe, Rig, call, set, whole},
    transfer::SnapshotInTransit,
};

/// A JWK set, which also has JWTs that its keys have signed.
pub const JWTS: &str = include_str!("../../tests/tests/access/jwts.json");

/// The second version of [`PROBE`], which the machines of [`machine`] have, and have not activated.
pub static NEWER: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let init = ["ALTER TABLE t ADD COLUMN more", ""];
    Probe { version: "2.0.0", schema: 2, init, downgrade: "ALTER TABLE t DROP COLUMN more", ..PROBE }.build()
});

/// The folder of a machine with some rows, whose active module runs the SQL that a call sends.
static TEMPLATE: LazyLock<TempDir> = LazyLock::new(|| {
    let folder = folder();
    let mut rig = Rig::at(folder.path());
    rig.install(&PROBE.build(), false);
    // Every call ends long before a run counts as a hang.
    let limits = Limits { fuel: 10_000_000, sql_steps: 100_000, ..Limits::default() };
    let rows = "INSERT INTO t VALUES (1, 'one'), (2, 'two'), (3, 'three'), (4, 'four')";
    for outcome in rig.batch([set(limits), whole(&NEWER), call("e", rows)]) {
        outcome.expect("the template's entries are valid");
    }
    rig.machine.make_durable().expect("the template is written");
    rig.machine.close().expect("the template is closed");
    folder
});

/// A new folder, which is removed when it is dropped.
///
/// # Panics
///
/// If the system has no room for it.
pub fn folder() -> TempDir {
    tempfile::tempdir().expect("a temporary folder")
}

/// A machine in a folder of its own, always in the same state.
///
/// # Panics
///
/// If the machine cannot be opened.
pub fn machine() -> (Rig, TempDir) {
    let folder = folder();
    for file in fs::read_dir(TEMPLATE.path()).expect("the template") {
        let file = file.expect("the template");
        if file.file_type().expect("the template").is_file() {
            fs::copy(file.path(), folder.path().join(file.file_name())).expect("room for a copy");
        }
    }
    (Rig::at(folder.path()), folder)
}

/// A snapshot of a [`machine`].
pub static SOUND: LazyLock<SnapshotInTransit> = LazyLock::new(|| {
    let (rig, _folder) = machine();
    rig.take()
});

/// The database of [`SOUND`], damaged, with checksums of its pages that fit.
#[must_use]
pub fn damaged(damage: &Damage<'_>) -> Vec<u8> {
    let mut database = SOUND.database().to_vec();
    damage.apply(&mut database);
    telegraft_sqlite::checksums::seal(&mut database);
    database
}

/// Damage to a file: bytes that replace others, and its new length.
#[derive(Arbitrary, Debug)]
pub struct Damage<'a> {
    patches: Vec<(u32, &'a [u8])>,
    length: Option<u32>,
}

impl Damage<'_> {
    /// Damages `bytes`. All positions are taken modulo the length.
    pub fn apply(&self, bytes: &mut Vec<u8>) {
        for (at, patch) in &self.patches {
            let at = *at as usize % bytes.len().max(1);
            for (byte, new) in bytes.iter_mut().skip(at).zip(*patch) {
                *byte = *new;
            }
        }
        if let Some(length) = self.length {
            bytes.truncate(length as usize % (bytes.len() + 1));
        }
    }
}
