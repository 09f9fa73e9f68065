//! Puts and deletions: the only code that adds to the history.

use telegraft_guest::{Command, Failure, params};

use crate::{
    changes::{self, Change},
    errors,
    key_range::KeyRange,
    proto::{DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse},
    revisions::Revisions,
};

/// Maximum length of a key. It keeps a row of `changes` below 2 KiB, above which SQL steps cost more.
const KEY_BYTES_MAX: usize = 1_900;

/// Refuses a request that is wrong whatever the store holds.
pub(crate) fn validate_put(request: &PutRequest) -> Result<(), Failure> {
    errors::require_key(&request.key)?;
    if request.key.len() > KEY_BYTES_MAX {
        return Err(Failure::invalid_argument(format!("a key may have at most {KEY_BYTES_MAX} bytes")));
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(errors::value_provided());
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(errors::lease_provided());
    }
    Ok(())
}

/// Makes the changes of one write. They all get the same revision, and a write without a change uses none.
pub(crate) struct Writer<'a> {
    command: &'a Command<'a>,
    /// Includes the changes so far.
    revisions: Revisions,
    /// The revision of this write's changes.
    revision: i64,
}

impl<'a> Writer<'a> {
    pub fn begin(command: &'a Command<'a>) -> Result<Self, Failure> {
        let revisions = Revisions::load(command)?;
        Ok(Self { command, revisions, revision: revisions.newest + 1 })
    }

    pub fn revisions(&self) -> Revisions {
        self.revisions
    }

    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse, Failure> {
        self.require_lease(request.lease)?;
        let previous = Change::load_current(self.command, KeyRange::new(&request.key, &[]))?.pop();
        let require_previous = || previous.as_ref().ok_or_else(errors::key_not_found);
        let lease = if request.ignore_lease { require_previous()?.lease } else { request.lease };
        let kept_value = if request.ignore_value { Some(require_previous()?.load_value(self.command)?) } else { None };
        self.insert_put(&request.key, kept_value.as_ref().unwrap_or(&request.value), lease, previous.as_ref())?;

        let prev_kv = match previous {
            Some(previous) if request.prev_kv => Some(previous.with_value(self.command)?),
            _ => None,
        };
        Ok(PutResponse { header: self.revisions.header(), prev_kv })
    }

    pub fn delete_range(&mut self, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse, Failure> {
        let range = KeyRange::new(&request.key, &request.range_end);
        let mut prev_kvs = Vec::new();
        if request.prev_kv {
            for put in Change::load_current(self.command, range)? {
                prev_kvs.push(put.with_value(self.command)?);
            }
        }
        let sql = format!("{INSERT_DELETIONS} {} ORDER BY key", changes::current_rows(range));
        let deleted = self.command.execute(&sql, params![range.key, range.end, self.revision])?;
        self.end_deleted_puts(deleted)?;
        Ok(DeleteRangeResponse { header: self.revisions.header(), deleted: deleted as i64, prev_kvs })
    }

    /// Deletes up to `keys_max` keys of a lease, and returns their number.
    pub fn delete_leased_keys(&mut self, lease: i64, keys_max: u64) -> Result<u64, Failure> {
        let sql = format!("{INSERT_DELETIONS} {} ORDER BY key LIMIT ?2", changes::LEASED_ROWS);
        let deleted = self.command.execute(&sql, params![lease, keys_max, self.revision])?;
        self.end_deleted_puts(deleted)?;
        Ok(deleted)
    }

    fn require_lease(&self, lease: i64) -> Result<(), Failure> {
        let sql = "SELECT id FROM leases WHERE id = ?1 AND NOT has_ended";
        if lease != 0 && self.command.query_value::<i64>(sql, params![lease])?.is_none() {
            return Err(errors::lease_not_found());
        }
        Ok(())
    }

    fn insert_put(&mut self, key: &[u8], value: &[u8], lease: i64, previous: Option<&Change>) -> Result<(), Failure> {
        let previous_id = previous.map(|previous| previous.id);
        if let Some(id) = previous_id {
            self.command.execute("UPDATE changes SET end_revision = ?1 WHERE id = ?2", params![self.revision, id])?;
        }
        let create_revision = previous.map_or(self.revision, |previous| previous.create_revision);
        let version = previous.map_or(1, |previous| previous.version + 1);
        let (id,): (i64,) = self.command.query_one(
            "INSERT INTO changes (revision, create_revision, version, lease, previous_id, payload_bytes, key) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7) RETURNING id",
            params![self.revision, create_revision, version, lease, previous_id, key.len() + value.len(), key],
        )?;
        self.command.execute("INSERT INTO contents VALUES (?1, ?2)", params![id, value])?;
        self.publish_revision()
    }

    /// Ends the puts to which the newest `deleted` rows refer.
    fn end_deleted_puts(&mut self, deleted: u64) -> Result<(), Failure> {
        if deleted == 0 {
            return Ok(());
        }
        self.command.execute(
            "UPDATE changes SET end_revision = ?1 \
             WHERE id IN (SELECT previous_id FROM changes ORDER BY id DESC LIMIT ?2)",
            params![self.revision, deleted],
        )?;
        self.publish_revision()
    }

    fn publish_revision(&mut self) -> Result<(), Failure> {
        if self.revisions.newest != self.revision {
            self.revisions.newest = self.revision;
            self.command.execute("UPDATE revisions SET newest = ?1", params![self.revision])?;
        }
        Ok(())
    }
}

/// The start of a statement that adds a deletion at the revision ?3 for each selected put.
const INSERT_DELETIONS: &str = "INSERT INTO changes \
     (revision, end_revision, create_revision, version, lease, previous_id, payload_bytes, key) \
     SELECT ?3, ?3, 0, 0, 0, id, length(key), key FROM";
