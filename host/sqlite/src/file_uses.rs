//! A guest's use of [stored files](crate::stored_files). Its changes are outputs of the entry, which the call itself
//! already sees.

use std::sync::Arc;

use rusqlite::types::ValueRef;
use telegraft_ports::{CallAbort, Cause, MachineFault, cause::BadFileUse};

use crate::{
    connection::Database,
    errors::fault,
    marks::{FILES_TABLE, LINKS},
    outputs::{NAME_BYTES_MAX, Output},
    policy::Mode,
    stored_files::{self, FileState, Linker, StoredFile},
};

/// A function of the import `files`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "wit/machine.wit describes each")]
pub enum FileUse {
    Attach,
    Describe,
    Delete,
    Link,
}

impl Database {
    /// Whether the connection is lent to a read.
    pub fn is_in_read(&self) -> bool {
        self.policy.mode() == Mode::Read
    }

    /// Returns a file if it exists and its state allows this use, and otherwise `None`. Attaching or deleting it
    /// becomes an output of the entry. This costs no steps.
    pub fn use_file(&mut self, id: &str, file_use: FileUse, is_read: bool) -> Result<Option<StoredFile>, CallAbort> {
        let changes = matches!(file_use, FileUse::Attach | FileUse::Delete);
        match file_use {
            FileUse::Link if !is_read => return Err(Cause::BadFileUse(BadFileUse::LinkInWrite).into()),
            // The writing connection never has a linker, so the read runs again on another one.
            FileUse::Link if self.is_in_short_read() => return Err(Cause::QueryCanceled.into()),
            _ if changes && is_read => return Err(Cause::BadFileUse(BadFileUse::ChangeInRead).into()),
            _ => {}
        }
        let time_us = self.call.as_ref().map_or(0, |call| call.time_us);
        let usable_file = self.read_file_row(id)?.filter(|file| match file.state {
            // An upload can be attached only until it expires. A state from a backup may have an upload whose bytes are
            // gone by now.
            FileState::Uploaded if file_use == FileUse::Attach => time_us < file.time_us,
            FileState::Uploaded => file_use != FileUse::Link,
            FileState::Attached => file_use != FileUse::Attach,
            FileState::Reserved | FileState::Kept | FileState::Deleted => false,
        });
        if changes && usable_file.is_some() {
            let output = Output::File { id: id.to_owned(), is_attached: file_use == FileUse::Attach };
            self.add_output(output).map_err(|_| Cause::BadFileUse(BadFileUse::TooMany))?;
        }
        Ok(usable_file)
    }

    /// Sets what makes the links of this connection, unless it has that already.
    pub fn set_linker(&mut self, linker: &Arc<dyn Linker>) {
        self.linker.get_or_insert_with(|| Arc::clone(linker));
    }

    /// The link to a file that [`Database::use_file`] has returned. Without a linker, as in tests and trials, it leads
    /// nowhere.
    pub fn link(&mut self, file: &StoredFile, is_download: bool) -> Option<String> {
        self.read_marks.iter_mut().for_each(|used| used.add(LINKS, None));
        match &self.linker {
            Some(linker) => linker.link(file, is_download),
            None => Some(format!("/files/{}{}", file.id, if is_download { "?download" } else { "" })),
        }
    }

    /// Reads a file's row as the running call sees it, with the call's own attachments and deletions applied.
    fn read_file_row(&mut self, id: &str) -> Result<Option<StoredFile>, MachineFault> {
        if id.len() > NAME_BYTES_MAX {
            return Ok(None);
        }
        let Self { conn, policy, schema, read_marks: used, .. } = self;
        used.iter_mut().for_each(|used| used.add(FILES_TABLE, Some(ValueRef::Text(id.as_bytes()))));
        let stored_row = policy.as_host(|| {
            let exists = schema.has_files.map_or_else(|| stored_files::has_tables(conn), Ok)?;
            if *schema.has_files.insert(exists) { stored_files::get(conn, id) } else { Ok(None) }
        });
        let stored_row = stored_row.map_err(|error| fault("cannot read the row of a file", error))?;
        Ok(match self.effects().is_attached(id) {
            Some(true) => stored_row.map(|file| StoredFile { state: FileState::Attached, ..file }),
            Some(false) => None,
            None => stored_row,
        })
    }
}
