//! Takes a snapshot of one machine and brings its files to another one, by the calls that hosts make.

use std::fs;

use telegraft_machine::{Image, MachineImages, SnapshotFolder, encode_snapshot_info};
use telegraft_ports::{Machine as _, MachineFault};
use telegraft_proto::internal::{SnapshotFile, SnapshotInfo};
use telegraft_raft::{ConfState, Snapshot, SnapshotMeta};

use crate::probe::Rig;

/// A snapshot on its way to another machine.
#[derive(Clone)]
pub struct SnapshotInTransit {
    pub meta: SnapshotMeta,
    /// The name and the content of each file. The database is the first.
    pub files: Vec<(String, Vec<u8>)>,
}

impl SnapshotInTransit {
    pub fn database(&self) -> &[u8] {
        &self.files[0].1
    }

    /// The same snapshot with another database.
    pub fn with(&self, database: impl Into<Vec<u8>>) -> SnapshotInTransit {
        let mut changed = self.clone();
        changed.files[0].1 = database.into();
        changed
    }

    /// Without sizes and digests: a host compares those before the machine gets the files.
    fn info(&self) -> SnapshotInfo {
        let files = self.files.iter().map(|(name, _)| SnapshotFile { name: name.clone(), ..SnapshotFile::default() });
        SnapshotInfo { index: self.meta.index, files: files.collect(), ..SnapshotInfo::default() }
    }

    /// What a Raft message has of this snapshot.
    pub fn announced(&self) -> Snapshot {
        Snapshot { meta: self.meta.clone(), data: encode_snapshot_info(&self.info()) }
    }
}

pub fn content(image: &dyn Image) -> Vec<u8> {
    let mut bytes = vec![0; image.bytes() as usize];
    image.read(0, &mut bytes).expect("a sound image");
    bytes
}

impl Rig {
    /// Takes a snapshot of the state that reads see. Its files are whole databases, as an older release sends them.
    pub fn take(&self) -> SnapshotInTransit {
        let SnapshotInTransit { meta, .. } = self.take_as_sent();
        let MachineImages { database, kept, .. } =
            MachineImages::of_snapshot(&SnapshotFolder::new(&self.dir), meta.index).expect("its images");
        let kept = kept.into_iter().map(|(at, image)| (format!("kept-{at}.db"), image.expect("no lost state")));
        let images = [("machine.db".to_owned(), database)].into_iter().chain(kept);
        SnapshotInTransit { meta, files: images.map(|(name, image)| (name, content(&*image))).collect() }
    }

    /// The same, with the files that this host would send.
    pub fn take_as_sent(&self) -> SnapshotInTransit {
        let folder = SnapshotFolder::new(&self.dir);
        let info = folder.take(&self.reader, 0).expect("a snapshot").expect("nothing in its way");
        let read = |name: &str| content(&*folder.open(info.index, name).expect("its file"));
        let files = info.files.iter().map(|file| (file.name.clone(), read(&file.name))).collect();
        let conf_state = ConfState {
            voters: vec![1, 2, u64::MAX],
            learners: vec![4],
            voters_outgoing: vec![5],
            learners_next: vec![6],
            auto_leave: true,
        };
        SnapshotInTransit { meta: SnapshotMeta { conf_state, index: info.index, term: u64::MAX - 1 }, files }
    }

    /// Lets the files of a snapshot arrive, and the machine check them.
    pub fn receive(&self, taken: &SnapshotInTransit) -> Result<(), MachineFault> {
        let folder = SnapshotFolder::new(&self.dir);
        let mut paths = Vec::new();
        for (name, content) in &taken.files {
            let path = folder.incoming(name).ok_or_else(|| MachineFault::new("no snapshot has such a file"))?;
            fs::create_dir_all(path.parent().expect("a folder")).expect("room for a folder");
            fs::write(&path, content).expect("room for a file");
            paths.push(path);
        }
        folder.accept(&self.reader, &taken.info(), &paths)
    }

    /// Receives a snapshot and restores it.
    pub fn restore(&mut self, taken: &SnapshotInTransit) -> Result<(), MachineFault> {
        self.receive(taken)?;
        self.machine.restore(&taken.announced())
    }
}
