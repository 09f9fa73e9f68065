//! The check of one backup's file: first all of its bytes, and then the indexes of each machine in it.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read, Write as _},
    os::unix::fs::FileTypeExt as _,
    path::Path,
};

use telegraft_ports::input;
use telegraft_restore::{
    contents::Contents,
    error::Error,
    file::{Backup, verify_file},
    stream,
};
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

use super::indexes::IndexReport;
use crate::cli::backup::failures::restore_failure;

/// Checks a backup. A lack of temporary space only leaves the indexes unchecked, and their reports say so.
pub async fn check_file(file: &Path) -> Result<(Contents, Vec<IndexReport>), Error> {
    let Some((pipe, copy)) = open_pipe(file).await else {
        let contents = verify_file(file).await?;
        let reports = compare_indexes(file, &contents).await;
        return Ok((contents, reports));
    };
    let name = file.to_owned();
    let reader = TeeReader { from: pipe, copy: copy.reopen().ok() };
    let verified = spawn_blocking(move || stream::verify(&name, reader, /* no plain copy */ None)).await;
    let contents = verified.map_err(|error| Error::Usage(error.to_string()))??;
    let reports = compare_indexes(copy.path(), &contents).await;
    Ok((contents, reports))
}

/// Opens a backup that can be read only once, and a file for its copy. `None` for any other backup, and if either cannot
/// be opened: [`verify_file`] then says why.
async fn open_pipe(file: &Path) -> Option<(File, NamedTempFile)> {
    let is_pipe = if input::is_dash(file) {
        !io::stdin().is_terminal()
    } else {
        file.metadata().is_ok_and(|found| found.file_type().is_fifo())
    };
    if !is_pipe {
        return None;
    }
    let copy = NamedTempFile::new().ok()?;
    let name = file.to_owned();
    // Opening a named pipe waits for its writer.
    let pipe = spawn_blocking(move || input::open(&name)).await.ok()?.ok()?;
    Some((pipe, copy))
}

/// Copies what it reads, as long as the copy can be written.
struct TeeReader {
    from: File,
    copy: Option<File>,
}

impl Read for TeeReader {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read_bytes = self.from.read(to)?;
        let bytes = to.get(..read_bytes).unwrap_or_default();
        if let Some(incomplete) = self.copy.take_if(|copy| copy.write_all(bytes).is_err()) {
            // The space is given back at once. The comparison then finds no backup in the copy.
            let _ = incomplete.set_len(0);
        }
        Ok(read_bytes)
    }
}

/// Compares the indexes of each machine in a backup that has these `contents`.
async fn compare_indexes(file: &Path, contents: &Contents) -> Vec<IndexReport> {
    let backup = match Backup::open(file, /* verify */ false).await {
        Ok(backup) => backup,
        Err(error) => {
            let why = format!("no temporary copy could be made (TMPDIR): {}", restore_failure(error).message);
            let names = match contents {
                Contents::Machine(info) => vec![&info.machine],
                Contents::Cluster(info) => info.machines.iter().map(|machine| &machine.name).collect(),
            };
            return names.into_iter().map(|name| IndexReport::not_compared(name, &why)).collect();
        }
    };
    let mut reports = Vec::new();
    match &backup.contents {
        Contents::Machine(info) => reports.push(IndexReport::of_backup(&info.machine, backup.content_of(None)).await),
        Contents::Cluster(info) => {
            for machine in &info.machines {
                reports.push(IndexReport::of_backup(&machine.name, backup.content_of(Some(machine))).await);
            }
        }
    }
    reports
}
