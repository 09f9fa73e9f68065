//! Checkpoints: replicas compare their effect digests through the log.
//!
//! 1. The leader proposes a checkpoint. When a replica applies it, it records its own digest as of
//!    that entry, and asks for its report to be proposed.
//! 2. The reports come through the log, so all replicas see the same ones in the same order.
//! 3. A digest that more than half of the voters reported is the right one: a replica whose own differs is halted from
//!    there on, also after a restart. If all have reported and no digest has a majority, it is unknown which replica is
//!    right, and all halt. A learner's report can raise the warning, but decides nothing: its state may be a copy of a
//!    wrong one.
//! 4. Where reports differ, no digest has a majority, and some are missing, the checkpoint is
//!    *unsettled*: until a report or a later checkpoint settles it, no answer may be given that must
//!    be right.
//!
//! If a report is lost, the next checkpoint decides.
//!
//! The reports stay in the log, so a replica that is rebuilt from it sees them again. If there was a majority, the
//! rebuilt replica has its digest and is not halted. If there was none, an operator who knows which state is right
//! creates a file ([`IGNORE_FILE`]) in the machine's folder: while the file exists, no report halts this replica.

use std::{collections::BTreeMap, path::Path};

use rusqlite::{Connection, OptionalExtension, Row, params};
use telegraft_ports::{Digest, MachineFault};
use telegraft_proto::internal::Checkpoint;
use telegraft_raft::{Index, NodeId};
use telegraft_sqlite::REBUILD_ADVICE;

use crate::state::schema::{EffectDigest, host_sql};

/// Number of newest checkpoints that are remembered.
const CHECKPOINTS_KEPT: i64 = 8;

/// Name of the file with which an operator keeps this replica running whatever the reports say.
pub const IGNORE_FILE: &str = "ignore-differences";

/// The consequences of a replica's report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Judgment {
    /// Describes the first disagreement at this checkpoint; `None` if there is none or it was described before.
    pub warning: Option<String>,
    /// Whether this replica's digest is that of the majority.
    pub verified: bool,
    /// Whether the reports differ and none has a majority yet.
    pub unsettled: bool,
    /// Why this replica must halt; `None` if it need not.
    pub halt: Option<String>,
}

/// A row of `_telegraft_checkpoints`. Its column `own` has the digest, and then each voter's id in 8 little-endian
/// bytes.
struct CheckpointRow {
    at: Index,
    /// The number of voters.
    voters: usize,
    /// Empty if the entry did not name the voters.
    voter_ids: Vec<NodeId>,
    /// This replica's effect digest.
    own_digest: EffectDigest,
}

impl CheckpointRow {
    /// Reads the columns `at`, `voters` and `own`.
    fn read(row: &Row<'_>) -> rusqlite::Result<CheckpointRow> {
        let column: Vec<u8> = row.get(2)?;
        let too_short = || rusqlite::Error::InvalidColumnType(2, "own".to_owned(), rusqlite::types::Type::Blob);
        let (own, ids) = column.split_first_chunk().ok_or_else(too_short)?;
        let voter_ids = ids.as_chunks().0.iter().copied().map(NodeId::from_le_bytes).collect();
        Ok(CheckpointRow {
            at: row.get::<_, i64>(0)? as u64,
            voters: row.get::<_, u32>(1)? as usize,
            voter_ids,
            own_digest: *own,
        })
    }

    /// The reports that count toward a majority.
    fn votes(&self, reports: &BTreeMap<u64, EffectDigest>) -> BTreeMap<u64, EffectDigest> {
        let mut votes = reports.clone();
        votes.retain(|host, _| self.voter_ids.is_empty() || self.voter_ids.contains(host));
        votes
    }
}

/// Records a checkpoint with this replica's own effect digest.
pub(crate) fn record_checkpoint(
    conn: &Connection,
    at: Index,
    checkpoint: &Checkpoint,
    own: &EffectDigest,
) -> Result<(), MachineFault> {
    let Checkpoint { voters, voter_ids } = checkpoint;
    let own: Vec<u8> = own.iter().copied().chain(voter_ids.iter().flat_map(|id| id.to_le_bytes())).collect();
    host_sql("a checkpoint", || {
        conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_checkpoints VALUES (?1, ?2, ?3)")?
            .execute(params![at as i64, voters, own])?;
        conn.prepare_cached(
            "DELETE FROM _telegraft_checkpoints WHERE at <= \
             (SELECT at FROM _telegraft_checkpoints ORDER BY at DESC LIMIT 1 OFFSET ?1)",
        )?
        .execute([CHECKPOINTS_KEPT])?;
        conn.prepare_cached("DELETE FROM _telegraft_reports WHERE at NOT IN (SELECT at FROM _telegraft_checkpoints)")?
            .execute([])
    })
    .map(drop)
}

/// Records a replica's report of the checkpoint at index `at`, and judges all reports of it. Has no effect if the
/// checkpoint is no longer remembered, or the replica has reported already.
pub(crate) fn record_report(
    conn: &Connection,
    at: Index,
    host: u64,
    digest: &EffectDigest,
) -> Result<Judgment, MachineFault> {
    let row = host_sql("a checkpoint", || {
        conn.prepare_cached("SELECT at, voters, own FROM _telegraft_checkpoints WHERE at = ?1")?
            .query_row([at as i64], CheckpointRow::read)
            .optional()
    })?;
    let Some(checkpoint) = row else {
        return Ok(Judgment::default());
    };
    let before = read_reports(conn, at)?;
    if before.contains_key(&host) {
        return Ok(Judgment::default());
    }
    host_sql("a report", || {
        conn.prepare_cached("INSERT INTO _telegraft_reports VALUES (?1, ?2, ?3)")?.execute(params![
            at as i64,
            host as i64,
            digest
        ])
    })?;
    let mut after = before.clone();
    after.insert(host, *digest);
    Ok(judge(&checkpoint, &before, &after))
}

/// The digests that have been reported for the checkpoint at index `at`, by the id of the reporting host.
fn read_reports(conn: &Connection, at: Index) -> Result<BTreeMap<u64, EffectDigest>, MachineFault> {
    host_sql("the reports", || {
        let mut statement = conn.prepare_cached("SELECT host, digest FROM _telegraft_reports WHERE at = ?1")?;
        let rows = statement.query_map([at as i64], |row| Ok((row.get::<_, i64>(0)? as u64, row.get(1)?)))?;
        rows.collect()
    })
}

/// Decides what the reports of a checkpoint mean for this replica. `before` and `after` are all reports, by host,
/// without and with the newest one; `before` only keeps a disagreement from being announced twice.
fn judge(
    checkpoint: &CheckpointRow,
    before: &BTreeMap<u64, EffectDigest>,
    after: &BTreeMap<u64, EffectDigest>,
) -> Judgment {
    let at = checkpoint.at;
    let voters = checkpoint.voters;
    let own = &checkpoint.own_digest;
    let votes = checkpoint.votes(after);
    let disagree = |reports: &BTreeMap<u64, EffectDigest>| {
        let first = reports.values().next();
        reports.values().any(|digest| Some(digest) != first)
    };
    let alarm = (disagree(after) && !disagree(before)).then(|| {
        let reported: Vec<_> = after.iter().map(|(host, d)| format!("host {host} {}", abbreviate(d))).collect();
        format!("replicas differ at checkpoint {at}: {}", reported.join(", "))
    });
    let count = |digest: &EffectDigest| votes.values().filter(|other| *other == digest).count();
    let majority = votes.values().find(|digest| count(digest) > voters / 2);
    let halt = match majority {
        Some(majority_digest) if majority_digest == own => None,
        Some(majority_digest) => Some(format!(
            "this replica's effects up to checkpoint {at} ({}) are not those of the majority ({}); {REBUILD_ADVICE}. If it \
             differs again, the module or this host's hardware is not deterministic",
            abbreviate(own),
            abbreviate(majority_digest)
        )),
        // All voters have reported, so no later report can form a majority.
        None if votes.len() >= voters => Some(format!(
            "the replicas' effects up to checkpoint {at} differ, and none has a majority, so it is unknown which is \
             right. Find the right one. On every host, stop it and put a file named {IGNORE_FILE} into the machine's folder; on \
             those with a wrong state, also move machine.db, machine.db-wal, machine.db-shm and `snapshots` out of it. Start the \
             right host first. Remove the files named {IGNORE_FILE} when all agree again"
        )),
        None => None,
    };
    Judgment {
        warning: alarm,
        verified: majority == Some(own),
        unsettled: majority.is_none() && disagree(&votes),
        halt,
    }
}

/// The index of the newest unsettled checkpoint, or 0 if there is none. Checkpoints before one at which this replica
/// had the majority's digest do not count, because that later agreement has settled them.
pub(crate) fn newest_unsettled(conn: &Connection) -> Result<Index, MachineFault> {
    let checkpoints: Vec<CheckpointRow> = host_sql("the checkpoints", || {
        let mut statement =
            conn.prepare_cached("SELECT at, voters, own FROM _telegraft_checkpoints ORDER BY at DESC")?;
        let rows = statement.query_map([], CheckpointRow::read)?;
        rows.collect()
    })?;
    for checkpoint in checkpoints {
        let judgment = judge(&checkpoint, &BTreeMap::new(), &read_reports(conn, checkpoint.at)?);
        if judgment.unsettled {
            return Ok(checkpoint.at);
        }
        if judgment.verified {
            break;
        }
    }
    Ok(0)
}

fn abbreviate(digest: &EffectDigest) -> String {
    Digest(*digest).to_string().chars().take(12).collect()
}

/// Whether [`IGNORE_FILE`] exists in the machine's folder `dir`.
pub(crate) fn has_ignore_file(dir: &Path) -> bool {
    dir.join(IGNORE_FILE).exists()
}

/// Why this replica is halted; `None` if it is running.
pub(crate) fn halt_reason(conn: &Connection) -> Result<Option<String>, MachineFault> {
    host_sql("why the machine is halted", || {
        conn.query_row("SELECT why FROM _telegraft_halted", [], |row| row.get(0)).optional()
    })
}

/// Clears the reason for which this replica is halted, so that it runs again.
pub(crate) fn resume(conn: &Connection) -> Result<(), MachineFault> {
    host_sql("why the machine is halted", || conn.execute("DELETE FROM _telegraft_halted", [])).map(drop)
}

/// Records why this replica is halted. It stays halted after a restart.
pub(crate) fn halt(conn: &Connection, why: &str) -> Result<(), MachineFault> {
    host_sql("why the machine is halted", || {
        conn.execute("INSERT OR IGNORE INTO _telegraft_halted VALUES (1, ?1)", [why])
    })
    .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: EffectDigest = [1; 32];
    const B: EffectDigest = [2; 32];
    const C: EffectDigest = [3; 32];

    /// Judges `reports` in their order, from the view of a replica whose own digest is `own`.
    fn judged(voters: usize, own: EffectDigest, reports: &[(u64, EffectDigest)]) -> Vec<Judgment> {
        let mut before = BTreeMap::new();
        reports
            .iter()
            .map(|(host, digest)| {
                let mut after = before.clone();
                after.insert(*host, *digest);
                let judgment =
                    judge(&CheckpointRow { at: 7, voters, voter_ids: Vec::new(), own_digest: own }, &before, &after);
                before = after;
                judgment
            })
            .collect()
    }

    #[test]
    fn a_majority_verifies_and_nobody_halts() {
        let all = judged(3, A, &[(1, A), (2, A), (3, A)]);
        assert_eq!(all.iter().map(|j| j.verified).collect::<Vec<_>>(), [false, true, true]);
        assert!(all.iter().all(|j| j.halt.is_none() && j.warning.is_none()));
    }

    #[test]
    fn only_the_odd_one_halts_whoever_leads_and_whenever_it_reports() {
        for order in [[(1, B), (2, A), (3, A)], [(2, A), (1, B), (3, A)], [(2, A), (3, A), (1, B)]] {
            assert!(judged(3, A, &order).iter().all(|j| j.halt.is_none()), "{order:?}");
            assert!(judged(3, B, &order).iter().any(|j| j.halt.is_some()), "{order:?}");
            assert_eq!(judged(3, A, &order).iter().filter(|j| j.warning.is_some()).count(), 1, "{order:?}");
        }
    }

    #[test]
    fn a_difference_is_unsettled_until_a_digest_has_a_majority() {
        let unsettled = |voters, reports: &[(u64, EffectDigest)]| -> Vec<bool> {
            judged(voters, A, reports).iter().map(|judgment| judgment.unsettled).collect()
        };
        assert_eq!(unsettled(3, &[(1, A), (2, B), (3, A)]), [false, true, false]);
        assert_eq!(unsettled(3, &[(1, A), (2, A), (3, B)]), [false; 3]);
        assert_eq!(unsettled(5, &[(1, A), (2, B), (3, A), (4, B)]), [false, true, true, true]);
    }

    #[test]
    fn without_a_majority_all_halt_once_all_have_reported() {
        for own in [A, B, C] {
            let all = judged(3, own, &[(1, A), (2, B), (3, C)]);
            assert_eq!(all.iter().map(|j| j.halt.is_some()).collect::<Vec<_>>(), [false, false, true]);
        }
        assert!(judged(2, A, &[(1, A), (2, B)])[1].halt.is_some());
        // Two of five voters differ and the others have not reported: undecided.
        assert!(judged(5, A, &[(1, A), (2, B)]).iter().all(|j| j.halt.is_none()));
    }
}
