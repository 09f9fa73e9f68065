//! Snapshots from peers: a machine's database with damaged bytes and valid checksums, or any description of files. A
//! snapshot that is accepted must be a state that the machine can continue with, or report as damaged.
#![no_main]

use arbitrary::Arbitrary;
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use telegraft_fuzz::{
    Damage, SOUND, damaged, folder,
    probe::{Rig, call, command, entry},
    transfer::SnapshotInTransit,
};
use telegraft_machine::{SnapshotFolder, decode_snapshot_info};
use telegraft_ports::{Machine as _, Queries as _};
use telegraft_raft::Snapshot;

#[derive(Arbitrary, Debug)]
enum Input<'a> {
    Damaged(Damage<'a>),
    /// The data of a Raft snapshot, and also further fields of a sound description.
    Any(&'a [u8]),
}

/// Lets a new machine restore a snapshot with this data, after the files of `taken` have arrived.
fn restore(taken: &SnapshotInTransit, data: Bytes) {
    let folder = folder();
    let rig = Rig::at(folder.path());
    // A host stops here if the files are refused. The restoration must be safe without them too.
    let _ = rig.receive(taken);
    let Rig { mut machine, reader, .. } = rig;
    if machine.restore(&Snapshot { meta: taken.meta.clone(), data }).is_err() {
        assert_eq!(machine.applied_index(), 0, "a refused snapshot has changed the state");
        return;
    }
    let _ = reader.query("q", b"SELECT count(*) FROM t");
    let _ = reader.state_digest();
    let next = machine.applied_index() + 1;
    let _ = machine.apply(&[entry(next, command(next, call("e", "UPDATE t SET v = v || '!'")))]);
    let _ = SnapshotFolder::new(folder.path()).take(&reader, 0);
}

/// The files that `data` describes, each with a sound database. The sound snapshot if it describes none.
fn described(data: &Bytes) -> SnapshotInTransit {
    let mut taken = SOUND.clone();
    if let Some(info) = decode_snapshot_info(data) {
        taken.meta.index = info.index;
        taken.files = info.files.into_iter().map(|file| (file.name, SOUND.database().to_vec())).collect();
    }
    taken
}

fuzz_target!(|input: Input<'_>| {
    let sound = SOUND.announced().data;
    match input {
        Input::Damaged(damage) => restore(&SOUND.with(damaged(&damage)), sound),
        Input::Any(bytes) => {
            restore(
                &SnapshotInTransit { meta: SOUND.meta.clone(), files: vec![("states".to_owned(), bytes.to_vec())] },
                sound.clone(),
            );
            for data in [bytes.to_vec(), [&*sound, bytes].concat()].map(Bytes::from) {
                restore(&described(&data), data);
            }
        }
    }
});
