//! Compact: refuses old revisions at once, and prunes their rows later.
//!
//! The delay is for open watches. A watch reads its events shortly after their write, and would be canceled if a
//! compaction could remove them in between.

use telegraft_guest::{Command, Failure, params};

use crate::{errors, proto::CompactionResponse, revisions::Revisions};

pub(crate) const ALARM_KIND: &str = "prune";

/// How long open watches have to get the events that a compaction has given up.
const PRUNE_DELAY_US: u64 = 10_000_000;

/// Maximum number of changes that one alarm removes. Other writes wait while it runs.
const PRUNED_ROWS_MAX: u64 = 250;

pub(crate) fn compact(command: &Command<'_>, revision: i64) -> Result<CompactionResponse, Failure> {
    let revisions = Revisions::load(command)?;
    if revision <= revisions.compacted {
        return Err(errors::compacted_revision());
    }
    if revision > revisions.newest {
        return Err(errors::future_revision());
    }
    command.execute("UPDATE revisions SET compacted = ?1", params![revision])?;
    // Each compaction has its own alarm, so that frequent ones do not keep postponing the work.
    set_alarm(command, revision, command.now_us() + PRUNE_DELAY_US);
    Ok(CompactionResponse { header: revisions.header() })
}

/// Removes some changes that have ended before `revision`, and sets the alarm again if there may be more.
///
/// What has ended exactly at `revision` stays, because a watch that starts there needs the deletions and the previous
/// values.
pub(crate) fn prune(command: &Command<'_>, revision: i64) -> Result<(), Failure> {
    const BATCH: &str = "SELECT id FROM changes WHERE end_revision < ?1 ORDER BY end_revision, id LIMIT ?2";
    command.execute("UPDATE revisions SET pruned = ?1 WHERE pruned < ?1", params![revision])?;
    command
        .execute(&format!("DELETE FROM contents WHERE change_id IN ({BATCH})"), params![revision, PRUNED_ROWS_MAX])?;
    let removed =
        command.execute(&format!("DELETE FROM changes WHERE id IN ({BATCH})"), params![revision, PRUNED_ROWS_MAX])?;
    if removed == PRUNED_ROWS_MAX {
        set_alarm(command, revision, command.now_us());
    }
    Ok(())
}

fn set_alarm(command: &Command<'_>, revision: i64, at_us: u64) {
    command.set_alarm(&format!("{ALARM_KIND}/{revision}"), at_us, &[]);
}
