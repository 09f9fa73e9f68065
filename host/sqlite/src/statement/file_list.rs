//! Shows guests the attached files as the table `_telegraft_files`, which they can read and delete from.
//!
//! The host's table of that name has more rows and columns, and exists only after the first upload. So a guest's
//! statement never reaches it as written: each use of the name is replaced by a subquery. A view cannot do that, because
//! it would change the schema and the digests of every machine.

use super::{context::StatementContext, rows::RowCollector};
use crate::{
    connection::Database,
    cost::tokens::{Token, Tokens},
    errors::{SqlEnd, fault},
    file_uses::FileUse,
    marks::FILES_TABLE,
    names::refuse_text,
    policy::Mode,
    stored_files::{self, ATTACHED_FILES},
    value::{StoreError, Value},
};

/// Stands for [`ATTACHED_FILES`] before the first upload. Its length decides results.
const NO_FILES: &str = "(SELECT '' AS id, '' AS name, '' AS content_type, 0 AS size, '' AS sha256, '' AS uploader, \
                        0 AS attached_us WHERE 0)";
/// The words with which a statement can begin that leaves nothing in the schema.
const BEGINNINGS: [&str; 7] = ["select", "values", "with", "insert", "replace", "update", "delete"];

/// A statement that names the list of files, in the form in which it runs.
pub(super) enum FileListStatement {
    /// It only reads the list.
    Read(String),
    /// It deletes the files whose ids this query selects.
    Deletion(String),
}

impl FileListStatement {
    /// The text to compile.
    pub(super) fn sql(&self) -> &str {
        let (Self::Read(sql) | Self::Deletion(sql)) = self;
        sql
    }
}

impl Database {
    /// Writes out a statement that names the list of files. `None` for any other statement.
    pub(super) fn expand_file_list(&mut self, sql: &str) -> Result<Option<FileListStatement>, SqlEnd> {
        // Nearly all statements end here, after one pass over their bytes.
        if refuse_text(sql).is_none() || !self.rules.has_file_list || !may_use_file_list(sql) {
            return Ok(None);
        }
        let deletion = deletion_as_query(sql);
        let Some(pieces) = split_at_file_list(deletion.as_deref().unwrap_or(sql)) else { return Ok(None) };
        let has_tables = match self.schema.has_files {
            Some(has_tables) => has_tables,
            None => {
                let found = self.policy.as_host(|| stored_files::has_tables(&self.conn));
                found.map_err(|error| SqlEnd::Ended(fault("cannot read the schema", error).into()))?
            }
        };
        self.schema.has_files = Some(has_tables);
        self.read_marks.iter_mut().for_each(|used| used.add(FILES_TABLE, None));
        let expanded = pieces.join(if has_tables { ATTACHED_FILES } else { NO_FILES });
        Ok(Some(if deletion.is_some() {
            FileListStatement::Deletion(expanded)
        } else {
            FileListStatement::Read(expanded)
        }))
    }

    /// Calls `run`, whose statement [`Self::expand_file_list`] has written out, and so may name the host's table.
    pub(super) fn with_file_list<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> T {
        self.policy.set_lists_files(true);
        let result = run(self);
        self.policy.set_lists_files(false);
        result
    }

    /// Deletes the files whose ids `query` selects, as the function `files.delete` does. Returns their number.
    pub(super) fn delete_selected_files(&mut self, query: &str, params: &[Value]) -> Result<u64, SqlEnd> {
        if self.policy.mode() != Mode::Write {
            return Err(SqlEnd::Guest(StoreError::Denied("a query cannot write".to_owned())));
        }
        let mut selected = RowCollector::new(StatementContext::borrow_from(self)?.call.limits);
        self.with_file_list(|database| database.run_expanded(query, params, &mut selected))?;
        let mut deleted = 0;
        for value in &selected.rows.values {
            if let Value::Text(id) = value
                && self.use_file(id, FileUse::Delete, false).map_err(SqlEnd::Ended)?.is_some()
            {
                deleted += 1;
            }
        }
        Ok(deleted)
    }
}

/// Like [`refuse_text`], for a statement that may have been expanded. The guest's own parts of such a statement were
/// checked before.
pub(super) fn refuse_expanded_text(sql: &str, is_expanded: bool) -> Option<&'static str> {
    if is_expanded { refuse_text(&sql.replace(ATTACHED_FILES, " ")) } else { refuse_text(sql) }
}

/// Whether a statement is of a kind that may use the list. A view or a trigger may not, because it would keep the
/// subquery of one moment.
fn may_use_file_list(sql: &str) -> bool {
    Tokens::new(sql).next().is_some_and(|first| BEGINNINGS.iter().any(|word| first.is(word)))
}

fn is_file_list(token: &Token<'_>) -> bool {
    token.is(FILES_TABLE)
}

/// For `DELETE FROM _telegraft_files …`, the query that selects the ids of the same rows.
fn deletion_as_query(sql: &str) -> Option<String> {
    let mut tokens = Tokens::new(sql);
    let is_deletion = tokens.next()?.is("delete") && tokens.next()?.is("from") && is_file_list(&tokens.next()?);
    is_deletion.then(|| format!("SELECT id FROM {FILES_TABLE} {}", tokens.rest()))
}

/// The texts before, between and after the uses of the list's name. `None` if there is no use, or if these texts have
/// another name that guests may not use.
fn split_at_file_list(sql: &str) -> Option<Vec<&str>> {
    let mut pieces = Vec::new();
    let mut piece_start = 0;
    let mut tokens = Tokens::new(sql);
    while let Some(token) = tokens.next() {
        if is_file_list(&token) {
            let name_end = sql.len().checked_sub(tokens.rest().len())?;
            pieces.push(sql.get(piece_start..name_end.checked_sub(FILES_TABLE.len())?)?);
            piece_start = name_end;
        }
    }
    pieces.push(sql.get(piece_start..)?);
    (pieces.len() > 1 && pieces.iter().all(|piece| refuse_text(piece).is_none())).then_some(pieces)
}
