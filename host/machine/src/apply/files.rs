//! Applies the entries with which hosts change the machine's files, and stores what the module does with them.

use bytes::Bytes;
use prost::Message as _;
use rusqlite::Connection;
use telegraft_ports::{CallAbort, Cause, MachineFault, cause::Limit};
use telegraft_proto::internal::{
    ChangeFiles, ChangedFiles, CommitFile, ReserveFile, change_files::Change, changed_files::Outcome, command::Body,
};
use telegraft_sqlite::{
    Output,
    stored_files::{self, FileState, StoredFile},
};

use crate::{
    core::{Core, batch::Batch},
    modules::activations,
    state::{
        files::{self, EntryStamp, FileTotals, ROW_BYTES},
        schema::host_sql,
    },
};

/// Maximum number of files that wait to be attached. This and the following limits decide results.
const WAITING_MAX: u64 = 10_000;
/// Maximum number of files of a state that one entry expires or forgets.
const BATCH_MAX: usize = 1_000;
/// Maximum sizes, in bytes: of an id or a digest, of a name or a type, of an uploader or a location, and of a file.
const ID_BYTES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 255;
const TEXT_BYTES_MAX: usize = 1 << 10;
const FILE_BYTES_MAX: u64 = 1 << 40;

const FILES: &str = "the files";

impl Core {
    /// Applies a host's change of the files: the reservation, commit or abandonment of an upload, the expiry of old
    /// uploads, or the removal of deleted files' rows. The reply has the outcome, and the bytes that count toward the
    /// quota.
    pub(super) fn change_files(&mut self, batch: &mut Batch, change: &ChangeFiles) -> Result<Bytes, CallAbort> {
        let conn = self.conn()?;
        let entry = batch.entry();
        let has_tables = batch.state().files.has_tables;
        let done = |()| Outcome::Done;
        let outcome = match change.change.as_ref().ok_or(Cause::MalformedEntry)? {
            Change::Reserve(request) => self.reserve_file(batch, request)?,
            // The first reservation creates the tables. Without them, the machine has no files to change.
            Change::Commit(_) if !has_tables => Outcome::Gone,
            _ if !has_tables => Outcome::Done,
            Change::Commit(request) => commit_upload(conn, request, entry)?,
            Change::Abandon(id) => host_sql(FILES, || abandon(conn, id, entry)).map(done)?,
            Change::Expire(_) => host_sql(FILES, || expire(conn, entry)).map(done)?,
            Change::Forget(request) => host_sql(FILES, || forget(conn, &request.ids)).map(done)?,
        };
        // A reused instance may remember a file.
        batch.discard_instance();
        self.refresh_file_totals(batch)?;
        Ok(ChangedFiles { outcome: outcome.into(), used_bytes: batch.state().files.used_bytes() }
            .encode_to_vec()
            .into())
    }

    /// Adds the row of a file whose upload is about to begin, and reserves its size under the quota. Repeating the
    /// entry is harmless.
    fn reserve_file(&mut self, batch: &Batch, request: &ReserveFile) -> Result<Outcome, CallAbort> {
        let ReserveFile { id, name, content_type, uploader, location, size, quota_bytes, lasts_us } = request.clone();
        let is_valid = (1..=ID_BYTES_MAX).contains(&id.len())
            && name.len().max(content_type.len()) <= NAME_BYTES_MAX
            && uploader.len().max(location.len()) <= TEXT_BYTES_MAX
            && size <= FILE_BYTES_MAX;
        if !is_valid {
            return Err(Cause::MalformedEntry.into());
        }
        if !batch.state().files.has_tables {
            let conn = self.conn()?;
            host_sql(FILES, || conn.execute_batch(stored_files::TABLES))?;
            self.database_mut()?.host_schema_changed();
        }
        let conn = self.conn()?;
        let entry = batch.entry();
        // Expired files are deleted first, so that they take no quota, however seldom hosts propose their expiry.
        host_sql(FILES, || expire(conn, entry))?;
        if let Some(existing) = host_sql(FILES, || stored_files::get(conn, &id))? {
            return Ok(if existing.state == FileState::Reserved { Outcome::Done } else { Outcome::Gone });
        }
        let totals = FileTotals::read(conn)?;
        let max = batch.limits().database_bytes;
        if totals.used_bytes().saturating_add(size) > quota_bytes {
            return Ok(Outcome::OverQuota);
        }
        if totals.count(FileState::Reserved).saturating_add(totals.count(FileState::Uploaded)) >= WAITING_MAX {
            return Ok(Outcome::TooMany);
        }
        if batch.meta().data_bytes.saturating_add(ROW_BYTES) > max {
            return Err(Cause::LimitReached { limit: Limit::DatabaseBytes, max, actual: None }.into());
        }
        let new = StoredFile { reserved_index: entry.index, ..StoredFile::default() };
        let new = entry.expiring_after(lasts_us).move_file(new, FileState::Reserved);
        host_sql(FILES, || {
            stored_files::put(conn, &StoredFile { id, size, name, content_type, uploader, location, ..new })
        })?;
        Ok(Outcome::Done)
    }

    /// Stores the changes of files among a guest's outputs, within the entry's savepoint.
    pub(super) fn store_files(&self, batch: &mut Batch, outputs: &[Output]) -> Result<(), MachineFault> {
        if !outputs.iter().any(|output| matches!(output, Output::File { .. })) {
            return Ok(());
        }
        let conn = self.conn()?;
        let kept = activations::kept_state_indexes(conn)?;
        let EntryStamp { index, time_us } = batch.entry();
        host_sql(FILES, || stored_files::store(conn, outputs, index, time_us, &kept))?;
        self.refresh_file_totals(batch)
    }

    /// After an entry that may have given up kept states, deletes the files that only those states still needed.
    pub(super) fn release_files(&self, batch: &mut Batch, body: &Body) -> Result<(), MachineFault> {
        if !(batch.state().files.has_tables && matches!(body, Body::Activate(_) | Body::Rollback(_) | Body::Remove(_)))
        {
            return Ok(());
        }
        let conn = self.conn()?;
        files::delete_unneeded(conn, &activations::kept_state_indexes(conn)?, batch.entry())?;
        self.refresh_file_totals(batch)
    }

    fn refresh_file_totals(&self, batch: &mut Batch) -> Result<(), MachineFault> {
        batch.set_file_totals(FileTotals::read(self.conn()?)?);
        Ok(())
    }
}

/// Marks a reserved file as uploaded. The outcome is `Gone` if the reservation has expired or does not exist, and
/// `Done` also for a repetition with the same digest.
fn commit_upload(conn: &Connection, request: &CommitFile, entry: EntryStamp) -> Result<Outcome, CallAbort> {
    let CommitFile { id, size, content_type, sha256, lasts_us } = request.clone();
    let Some(file) = host_sql(FILES, || stored_files::get(conn, &id))? else { return Ok(Outcome::Gone) };
    match file.state {
        FileState::Reserved if entry.time_us < file.time_us => {}
        FileState::Uploaded | FileState::Attached if file.sha256 == sha256 => return Ok(Outcome::Done),
        _ => return Ok(Outcome::Gone),
    }
    if size > file.size || content_type.len() > NAME_BYTES_MAX || sha256.len() > ID_BYTES_MAX {
        return Err(Cause::MalformedEntry.into());
    }
    let file = entry.expiring_after(lasts_us).move_file(file, FileState::Uploaded);
    host_sql(FILES, || stored_files::put(conn, &StoredFile { size, content_type, sha256, ..file }))?;
    Ok(Outcome::Done)
}

/// Deletes a file whose upload was given up, unless the upload has been committed meanwhile.
fn abandon(conn: &Connection, id: &str, entry: EntryStamp) -> rusqlite::Result<()> {
    let reserved = stored_files::get(conn, id)?.filter(|file| file.state == FileState::Reserved);
    reserved.map_or(Ok(()), |file| stored_files::put(conn, &entry.move_file(file, FileState::Deleted)))
}

/// Deletes the reserved and the uploaded files whose time has run out: up to [`BATCH_MAX`] of each state.
fn expire(conn: &Connection, entry: EntryStamp) -> rusqlite::Result<()> {
    for state in [FileState::Reserved, FileState::Uploaded] {
        for _ in 0..BATCH_MAX {
            let first = stored_files::list(conn, state, 0, "", 1)?.pop();
            let Some(file) = first.filter(|file| file.time_us <= entry.time_us) else { break };
            stored_files::put(conn, &entry.move_file(file, FileState::Deleted))?;
        }
    }
    Ok(())
}

/// Removes the rows of those of these files that are deleted.
fn forget(conn: &Connection, ids: &[String]) -> rusqlite::Result<()> {
    for id in ids.iter().take(BATCH_MAX) {
        if stored_files::get(conn, id)?.is_some_and(|file| file.state == FileState::Deleted) {
            stored_files::remove(conn, id)?;
        }
    }
    Ok(())
}
