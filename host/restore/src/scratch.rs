//! The temporary folder of a replayed state, and the backup that is made of it there.

use std::{
    env,
    fs::{File, Permissions},
    io::BufWriter,
    os::unix::fs::PermissionsExt as _,
};

use telegraft_object_store::Content;
use telegraft_ports::chain;
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use crate::{error::Error, file::Backup, roll_forward::RollForward};

/// Bytes that are written at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// The failure of a replay for lack of space or permissions.
fn write_error(why: &(dyn std::error::Error + 'static)) -> Error {
    Error::refused(format!("cannot write the state in {}: {}", env::temp_dir().display(), chain(why)))
}

/// A private folder for a machine's data, which is removed on drop.
pub fn scratch_folder() -> Result<TempDir, Error> {
    tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().map_err(|e| write_error(&e))
}

/// Makes a backup of a replayed state in its folder, with an index of at least `newest`. Also returns that index.
pub async fn write_backup(state: RollForward, folder: &TempDir, newest: u64) -> Result<(Content, u64), Error> {
    let file = folder.path().join("point.tar");
    let to = BufWriter::with_capacity(BUFFER_BYTES, File::create(&file).map_err(|e| write_error(&e))?);
    let written = spawn_blocking(move || state.finish(newest, to)).await.map_err(|e| write_error(&e))?;
    let index = written.map_err(|e| write_error(&e))?.index;
    let verify = false;
    let whole_file = None;
    Ok((Backup::open(&file, verify).await?.content_of(whole_file), index))
}
