//! The files of a snapshot inside its Raft message, for worlds that do not model their stream (`fetches.rs`). They
//! arrive with the message or not at all, so that their transfer takes no draws from the world's seed. The machine's
//! own code writes, checks, accepts and restores them, as on a host.
//!
//! A parcel is a [`SnapshotInfo`] preceded by its length, and then the content of each of its files.

use std::fs;

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::{MachineReader, SnapshotFolder, encode_snapshot_info, has_arrived_intact};
use telegraft_ports::MachineFault;
use telegraft_proto::internal::{SnapshotFile, SnapshotInfo};
use telegraft_raft::Index;

pub(crate) fn file_fault(error: std::io::Error) -> MachineFault {
    MachineFault::new("a file of the simulated disk cannot be used").caused_by(error)
}

fn damaged() -> MachineFault {
    MachineFault::new("the parcel with a snapshot's files is damaged")
}

/// The bytes of a snapshot's file, as a host sends them.
pub(crate) fn content_of(folder: &SnapshotFolder, index: Index, file: &SnapshotFile) -> Result<Vec<u8>, MachineFault> {
    let file = folder.open(index, &file.name)?;
    let mut content = vec![0; file.bytes() as usize];
    file.read(0, &mut content).map(|()| content)
}

/// Takes a snapshot, and moves its files into a parcel. `None` if it cannot be taken at this moment.
pub(super) fn pack(folder: &SnapshotFolder, reader: &MachineReader) -> Result<Option<Bytes>, MachineFault> {
    let reserve_bytes = 0;
    let Some(info) = folder.take(reader, reserve_bytes)? else { return Ok(None) };
    let mut parcel = info.encode_length_delimited_to_vec();
    for file in &info.files {
        parcel.extend(content_of(folder, info.index, file)?);
    }
    folder.remove(info.index)?;
    Ok(Some(parcel.into()))
}

/// Moves the files of a parcel to where the machine finds them. Returns the data of a snapshot that describes them.
pub(super) fn unpack(
    folder: &SnapshotFolder,
    reader: &MachineReader,
    mut parcel: &[u8],
) -> Result<Bytes, MachineFault> {
    let info = SnapshotInfo::decode_length_delimited(&mut parcel).map_err(|error| damaged().caused_by(error))?;
    let mut paths = Vec::new();
    for file in &info.files {
        let content = usize::try_from(file.bytes).ok().and_then(|bytes| parcel.split_off(..bytes));
        let content = content.ok_or_else(damaged)?;
        let path = folder.incoming(&file.name).ok_or_else(damaged)?;
        path.parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| fs::write(&path, content))
            .map_err(file_fault)?;
        paths.push(has_arrived_intact(file, &path)?.then_some(path).ok_or_else(damaged)?);
    }
    folder.accept(reader, &info, &paths)?;
    Ok(encode_snapshot_info(&info))
}
