//! The effect digest: a hash chain over what every entry did and its outcome.
//!
//! Each digest is BLAKE3 over the previous digest, the entry's index, its outcome and its effects ([`Effects`]). Two
//! replicas with the same digest at an index have done the same at every entry up to it. The digest is kept in the
//! machine's own tables and advances with the applied index.

use rusqlite::Connection;
use telegraft_ports::Outcome;
use telegraft_raft::Index;
use telegraft_sqlite::Effects;

use crate::state::schema::EffectDigest;

/// Extends the effect digest `previous` by an entry's index, outcome and effects. `hash_schema` is called only if the
/// entry ran DDL.
pub(crate) fn extend_digest<E>(
    effects: &Effects,
    previous: &EffectDigest,
    index: Index,
    outcome: &Outcome,
    hash_schema: impl FnOnce(&mut blake3::Hasher) -> Result<(), E>,
) -> Result<EffectDigest, E> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(previous);
    hasher.update(&index.to_le_bytes());
    match outcome {
        Ok(reply) => {
            hasher.update(&0_i32.to_le_bytes());
            hasher.update(&(reply.len() as u64).to_le_bytes());
            hasher.update(reply);
        }
        Err(rejection) => {
            let cause = rejection.cause.for_digest();
            hasher.update(&(rejection.code() as i32).to_le_bytes());
            hasher.update(&(cause.len() as u64).to_le_bytes());
            hasher.update(&cause);
        }
    }
    if effects.hash_rows(&mut hasher) {
        hash_schema(&mut hasher)?;
    }
    Ok(*hasher.finalize().as_bytes())
}

/// Hashes the definitions of the guest's tables, indexes, views and triggers.
pub(crate) fn hash_schema(conn: &Connection, hasher: &mut blake3::Hasher) -> rusqlite::Result<()> {
    let mut statement = conn.prepare_cached(
        "SELECT type, name, coalesce(sql, '') FROM sqlite_schema \
         WHERE substr(name, 1, 11) <> '_telegraft_' AND substr(tbl_name, 1, 11) <> '_telegraft_' ORDER BY type, name",
    )?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        for column in 0..3 {
            let text = row.get_ref(column)?.as_bytes()?;
            hasher.update(&(text.len() as u64).to_le_bytes());
            hasher.update(text);
        }
    }
    Ok(())
}
