//! The modules in the machine's tables: unfinished uploads, complete modules, and the active one.
//!
//! Everything here is decided by entries alone, so the bounds are constants, not settings.

use bytes::Bytes;
use rusqlite::{Connection, OptionalExtension, Row, params};
use sha2::{Digest as _, Sha256};
use telegraft_ports::{CallAbort, Cause, Digest, FaultKind, MachineFault, ModuleStore, cause::Limit, truncate_text};
use telegraft_proto::internal::{ModuleChunk, command::Body};
use telegraft_raft::Index;
use telegraft_sqlite::REBUILD_ADVICE;

use crate::{
    core::{Core, batch::Batch},
    state::{
        limits::MODULE_BYTES_MAX,
        record::ModuleRecord,
        schema::{digest_at, host_sql},
    },
};

/// Maximum number of unfinished uploads. A further one replaces the upload that has waited longest.
pub const UPLOADS_MAX: usize = 4;

/// Maximum number of complete modules. No other limit counts them, and every host stores their bytes.
pub const MODULES_MAX: u64 = 1_000;

/// Maximum number of module names that a machine activates. The schema version of each is kept for good.
pub const NAMES_MAX: u64 = 1_000;

/// Maximum bytes of a name or version that are kept from an uploaded chunk.
const LABEL_BYTES_MAX: usize = 64;

/// The row of the active module.
#[derive(Clone, Debug)]
pub(crate) struct ActiveRow {
    pub digest: Digest,
    pub service: Vec<u8>,
}

impl Core {
    /// The bytes of a complete module.
    pub(crate) fn module_bytes(&self, digest: &Digest) -> Result<Vec<u8>, MachineFault> {
        bytes(self.conn()?, self.options().modules.as_deref(), digest)
    }

    /// The module that this host must get before it can apply the next entry; `None` if there is none.
    pub(crate) fn missing_module_for(&self, body: &Body) -> Result<Option<Digest>, MachineFault> {
        match body {
            Body::ModuleChunk(ModuleChunk { digest, stored: true, .. }) => {
                let Ok(digest) = Digest::try_from(&**digest) else { return Ok(None) };
                let is_here = self.options().modules.as_ref().is_some_and(|modules| modules.has(&digest));
                Ok(if is_here || module(self.conn()?, &digest)?.is_some() { None } else { Some(digest) })
            }
            Body::Activate(activate) => self.lost_module(&activate.digest),
            Body::Rollback(rollback) => self.lost_module(&rollback.digest),
            _ => Ok(None),
        }
    }

    /// Returns the digest if the machine has this module, but this host has lost both its bytes and its compiled form,
    /// and must fetch it. Otherwise `None`.
    pub(crate) fn lost_module(&self, digest: &[u8]) -> Result<Option<Digest>, MachineFault> {
        let (Ok(digest), Some(modules)) = (Digest::try_from(digest), &self.options().modules) else { return Ok(None) };
        if module(self.conn()?, &digest)?.is_none() {
            return Ok(None);
        }
        match self.compiler().prepare(&digest, || self.module_bytes(&digest)) {
            Ok(_) => Ok(None),
            Err(_) if !modules.has(&digest) => Ok(Some(digest)),
            Err(fault) => Err(fault),
        }
    }

    /// Applies the entry that uploads a chunk of a module.
    pub(crate) fn apply_chunk(&self, batch: &mut Batch, index: Index, chunk: &ModuleChunk) -> Result<Bytes, CallAbort> {
        let bytes_max = batch.limits().module_bytes;
        if store_chunk(self.conn()?, index, bytes_max, chunk)?
            && let Ok(digest) = Digest::try_from(&*chunk.digest)
        {
            batch.complete_module(digest);
        }
        Ok(Bytes::new())
    }
}

/// Stores a chunk of a module of at most `bytes_max` bytes. Returns true if it completed or renewed a module.
fn store_chunk(conn: &Connection, at: Index, bytes_max: u64, chunk: &ModuleChunk) -> Result<bool, CallAbort> {
    let digest = Digest::try_from(&*chunk.digest).map_err(|_| Cause::BadModuleDigest)?;
    if module(conn, &digest)?.is_some() {
        if chunk.renews {
            renew(conn, &digest, at)?;
        }
        return Ok(chunk.renews);
    }
    if chunk.size == 0 || chunk.size > MODULE_BYTES_MAX {
        return Err(Cause::UploadSize { size: chunk.size, max: MODULE_BYTES_MAX }.into());
    }
    if chunk.size > bytes_max {
        let limit = Limit::ModuleBytes;
        let actual = Some(chunk.size);
        return Err(Cause::LimitReached { limit, max: bytes_max, actual }.into());
    }
    if count_rows(conn, "_telegraft_modules")? >= MODULES_MAX {
        return Err(Cause::TooManyModules { max: MODULES_MAX }.into());
    }
    // The cluster stores the module's bytes, so this one entry completes the module without carrying them.
    if chunk.stored {
        drop_upload(conn, &digest)?;
        complete_upload(conn, &digest, chunk, at)?;
        return Ok(true);
    }
    let len = chunk.data.len() as u64;
    if len == 0 {
        return Err(Cause::UploadEmptyPart.into());
    }
    let upload = read_upload(conn, &digest)?;
    let received = match upload {
        // A chunk at offset 0 starts the upload over. Any other one must continue exactly where the upload stands.
        _ if chunk.offset == 0 => {
            if upload.is_some() {
                drop_upload(conn, &digest)?;
            }
            make_room(conn)?;
            0
        }
        Some(Upload { size, received }) if chunk.offset == received && chunk.size == size => received,
        Some(Upload { size, received }) => {
            let digest = digest.to_string();
            let offset = chunk.offset;
            let said = chunk.size;
            return Err(Cause::UploadOutOfOrder { digest, received, size, offset, said }.into());
        }
        None => {
            return Err(Cause::UploadNotBegun { digest: digest.to_string(), offset: chunk.offset }.into());
        }
    };
    let end = received.saturating_add(len);
    if end > chunk.size {
        return Err(Cause::UploadBeyondSize { end, size: chunk.size }.into());
    }
    host_sql("a module's chunk", || {
        conn.prepare_cached("INSERT INTO _telegraft_chunks VALUES (?1, ?2, ?3)")?.execute(params![
            digest.0.as_slice(),
            received as i64,
            &*chunk.data
        ])
    })?;
    if end < chunk.size {
        note_upload(conn, &digest, chunk.size, end, at)?;
        return Ok(false);
    }
    if hash_chunks(conn, &digest)? != digest {
        // The entry is undone, so the earlier chunks stay. If only this chunk was bad, a correct one completes them;
        // otherwise an upload from offset 0 replaces them.
        return Err(Cause::UploadDigestMismatch { digest: digest.to_string() }.into());
    }
    complete_upload(conn, &digest, chunk, at)?;
    Ok(true)
}

/// Lets a complete module count as uploaded by the entry `at`.
fn renew(conn: &Connection, digest: &Digest, at: Index) -> Result<(), MachineFault> {
    let update = "UPDATE _telegraft_modules SET uploaded = ?2 WHERE digest = ?1";
    host_sql("a module", || conn.execute(update, params![digest.0.as_slice(), at as i64])).map(drop)
}

/// Refuses a module name that is new to the machine, if there is no room for it.
pub(crate) fn admit_name(conn: &Connection) -> Result<(), CallAbort> {
    if count_rows(conn, "_telegraft_layouts")? >= NAMES_MAX {
        return Err(Cause::TooManyNames { max: NAMES_MAX }.into());
    }
    Ok(())
}

/// The number of rows in one of the host's tables.
fn count_rows(conn: &Connection, table: &str) -> Result<u64, MachineFault> {
    let select = format!("SELECT count(*) FROM {table}");
    host_sql("the modules", || conn.query_row(select.as_str(), [], |row| row.get(0))).map(i64::unsigned_abs)
}

/// An unfinished upload.
#[derive(Clone, Copy)]
struct Upload {
    /// The size of the whole module, in bytes.
    size: u64,
    /// How many of those bytes have arrived.
    received: u64,
}

/// The unfinished upload of a module; `None` if there is none.
fn read_upload(conn: &Connection, digest: &Digest) -> Result<Option<Upload>, MachineFault> {
    host_sql("an upload", || {
        conn.prepare_cached("SELECT size, received FROM _telegraft_uploads WHERE digest = ?1")?
            .query_row([digest.0.as_slice()], |row| {
                Ok(Upload { size: row.get::<_, i64>(0)? as u64, received: row.get::<_, i64>(1)? as u64 })
            })
            .optional()
    })
}

/// Records that `received` of a module's `size` bytes have arrived, as of the entry `at`.
fn note_upload(conn: &Connection, digest: &Digest, size: u64, received: u64, at: Index) -> Result<(), MachineFault> {
    host_sql("an upload", || {
        conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_uploads VALUES (?1, ?2, ?3, ?4)")?.execute(params![
            digest.0.as_slice(),
            size as i64,
            received as i64,
            at as i64
        ])
    })
    .map(drop)
}

/// Adds the module whose last chunk has arrived.
fn complete_upload(conn: &Connection, digest: &Digest, last: &ModuleChunk, at: Index) -> Result<(), MachineFault> {
    host_sql("a module", || {
        conn.prepare_cached("DELETE FROM _telegraft_uploads WHERE digest = ?1")?.execute([digest.0.as_slice()])?;
        conn.prepare_cached("INSERT INTO _telegraft_modules VALUES (?1, ?2, ?3, ?4, ?5, ?6, 0, 0, '')")?.execute(
            params![
                digest.0.as_slice(),
                truncate_text(&last.name, LABEL_BYTES_MAX),
                truncate_text(&last.version, LABEL_BYTES_MAX),
                last.schema,
                last.size as i64,
                at as i64
            ],
        )
    })
    .map(drop)
}

/// Drops the oldest uploads until there is room for one more.
fn make_room(conn: &Connection) -> Result<(), CallAbort> {
    let waiting = host_sql("the uploads", || {
        let mut statement = conn.prepare_cached("SELECT digest FROM _telegraft_uploads ORDER BY touched, digest")?;
        let rows = statement.query_map([], |row| digest_at(row, 0))?;
        rows.collect::<Result<Vec<_>, _>>()
    })?;
    let excess = (waiting.len() + 1).saturating_sub(UPLOADS_MAX);
    waiting.iter().take(excess).try_for_each(|digest| drop_upload(conn, digest))
}

/// Removes an unfinished upload with its chunks.
fn drop_upload(conn: &Connection, digest: &Digest) -> Result<(), CallAbort> {
    host_sql("an upload", || {
        conn.prepare_cached("DELETE FROM _telegraft_uploads WHERE digest = ?1")?.execute([digest.0.as_slice()])?;
        conn.prepare_cached("DELETE FROM _telegraft_chunks WHERE digest = ?1")?.execute([digest.0.as_slice()])
    })?;
    Ok(())
}

/// Calls `on` with each stored chunk of a module, in their order.
fn each_chunk(conn: &Connection, digest: &Digest, mut on: impl FnMut(&[u8])) -> Result<(), MachineFault> {
    host_sql("a module's chunks", || {
        let mut statement =
            conn.prepare_cached("SELECT data FROM _telegraft_chunks WHERE digest = ?1 ORDER BY start")?;
        let mut rows = statement.query([digest.0.as_slice()])?;
        while let Some(row) = rows.next()? {
            on(row.get_ref(0)?.as_blob()?);
        }
        Ok(())
    })
}

fn hash_chunks(conn: &Connection, digest: &Digest) -> Result<Digest, MachineFault> {
    let mut hasher = Sha256::new();
    each_chunk(conn, digest, |data| hasher.update(data))?;
    Ok(Digest(hasher.finalize().into()))
}

/// The bytes of a complete module: from the machine's own table, or from the cluster's modules.
pub(crate) fn bytes(
    conn: &Connection,
    shared: Option<&dyn ModuleStore>,
    digest: &Digest,
) -> Result<Vec<u8>, MachineFault> {
    let mut bytes = Vec::new();
    each_chunk(conn, digest, |data| bytes.extend_from_slice(data))?;
    if bytes.is_empty()
        && let Some(shared) = shared
    {
        bytes = shared.bytes(digest)?;
    }
    if Digest::of(&bytes) == *digest {
        Ok(bytes)
    } else {
        let damaged = format!("the bytes of module {digest} in the database are damaged: {REBUILD_ADVICE}");
        Err(MachineFault::new(damaged).with_kind(FaultKind::Damaged))
    }
}

const SELECT_RECORD: &str = "SELECT m.digest, name, version, schema, size, uploaded, activated, reuse, engine, \
    EXISTS (SELECT 1 FROM _telegraft_active a WHERE a.digest = m.digest) FROM _telegraft_modules m";

/// Reads a module's record from a row whose columns are in the order of the fields below.
fn record_from_row(row: &Row<'_>) -> rusqlite::Result<ModuleRecord> {
    Ok(ModuleRecord {
        digest: digest_at(row, 0)?,
        name: row.get(1)?,
        version: row.get(2)?,
        schema: row.get(3)?,
        size: row.get::<_, i64>(4)? as u64,
        uploaded_index: row.get::<_, i64>(5)? as u64,
        activated_index: row.get::<_, i64>(6)? as u64,
        reuse: row.get(7)?,
        engine: row.get(8)?,
        active: row.get(9)?,
    })
}

/// The record of a complete module; `None` if it is not known.
pub(crate) fn module(conn: &Connection, digest: &Digest) -> Result<Option<ModuleRecord>, MachineFault> {
    host_sql("a module", || {
        conn.prepare_cached(format!("{SELECT_RECORD} WHERE digest = ?1"))?
            .query_row([digest.0.as_slice()], record_from_row)
            .optional()
    })
}

/// The records of all complete modules, in the order in which they were completed.
pub(crate) fn modules(conn: &Connection) -> Result<Vec<ModuleRecord>, MachineFault> {
    host_sql("the modules", || {
        let mut statement = conn.prepare_cached(format!("{SELECT_RECORD} ORDER BY uploaded, digest"))?;
        let rows = statement.query_map([], record_from_row)?;
        rows.collect()
    })
}

/// The digests of all complete modules.
pub(crate) fn digests(conn: &Connection) -> Result<Vec<Digest>, MachineFault> {
    host_sql("the modules", || {
        let mut statement = conn.prepare_cached("SELECT digest FROM _telegraft_modules")?;
        let rows = statement.query_map([], |row| digest_at(row, 0))?;
        rows.collect()
    })
}

/// Removes a complete module with its bytes.
pub(super) fn remove(conn: &Connection, digest: &Digest) -> Result<(), MachineFault> {
    host_sql("a module", || {
        conn.prepare_cached("DELETE FROM _telegraft_modules WHERE digest = ?1")?.execute([digest.0.as_slice()])?;
        conn.prepare_cached("DELETE FROM _telegraft_chunks WHERE digest = ?1")?.execute([digest.0.as_slice()])
    })
    .map(drop)
}

/// The newest schema version of the module name; `None` if it is new to the machine.
pub(crate) fn schema_version(conn: &Connection, name: &str) -> Result<Option<u32>, MachineFault> {
    host_sql("a schema version", || {
        conn.prepare_cached("SELECT schema FROM _telegraft_layouts WHERE name = ?1")?
            .query_row([name], |row| row.get(0))
            .optional()
    })
}

/// The schema versions of all module names.
pub(crate) fn schema_versions(conn: &Connection) -> Result<Vec<(String, u32)>, MachineFault> {
    host_sql("the schema versions", || {
        let mut statement = conn.prepare_cached("SELECT name, schema FROM _telegraft_layouts ORDER BY name")?;
        let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
        rows.collect()
    })
}

/// Sets the schema version of a module name.
pub(crate) fn set_schema_version(conn: &Connection, name: &str, schema: u32) -> Result<(), MachineFault> {
    host_sql("a schema version", || {
        conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_layouts VALUES (?1, ?2)")?.execute(params![name, schema])
    })
    .map(drop)
}

/// Makes a module the active one: updates its record and the active row.
pub(crate) fn activate(conn: &Connection, record: &ModuleRecord, service: &[u8]) -> Result<(), MachineFault> {
    host_sql("an activation", || {
        conn.prepare_cached(
            "UPDATE _telegraft_modules SET name = ?2, version = ?3, schema = ?4, activated = ?5, reuse = ?6, engine = ?7 \
             WHERE digest = ?1",
        )?
        .execute(params![
            record.digest.0.as_slice(),
            record.name,
            record.version,
            record.schema,
            record.activated_index as i64,
            record.reuse,
            record.engine
        ])?;
        conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_active VALUES (1, ?1, ?2)")?
            .execute(params![record.digest.0.as_slice(), service])
    })
    .map(drop)
}

/// Records that the module's instances are no longer reused.
pub(crate) fn end_reuse(conn: &Connection, digest: &Digest) -> Result<(), MachineFault> {
    host_sql("a module", || {
        conn.prepare_cached("UPDATE _telegraft_modules SET reuse = 0 WHERE digest = ?1")?.execute([digest.0.as_slice()])
    })
    .map(drop)
}

/// The row of the active module; `None` if no module is active.
pub(crate) fn active(conn: &Connection) -> Result<Option<ActiveRow>, MachineFault> {
    host_sql("the active module", || {
        conn.prepare_cached("SELECT digest, service FROM _telegraft_active")?
            .query_row([], |row| Ok(ActiveRow { digest: digest_at(row, 0)?, service: row.get(1)? }))
            .optional()
    })
}
