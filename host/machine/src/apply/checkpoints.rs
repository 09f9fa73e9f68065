//! Applies the entries by which replicas compare themselves: checkpoints and replicas' reports.
//! [`crate::agree::checkpoints`] defines how reports are judged.

use std::sync::Arc;

use bytes::Bytes;
use telegraft_ports::{CallAbort, Cause};
use telegraft_proto::internal::{Checkpoint, DigestReport, command::Body};
use telegraft_raft::Index;

use crate::{
    agree::checkpoints,
    core::{Core, batch::Batch},
    state::{
        active::ActiveModule,
        history::{self, HistoryEvent},
        schema::EffectDigest,
    },
};

impl Core {
    /// Records this replica's effect digest at a checkpoint, and queues its report to be proposed after the commit.
    pub(crate) fn apply_checkpoint(
        &mut self,
        batch: &mut Batch,
        index: Index,
        checkpoint: &Checkpoint,
    ) -> Result<Bytes, CallAbort> {
        let own = batch.meta().effects;
        checkpoints::record_checkpoint(self.conn()?, index, checkpoint, &own)?;
        // The reporting host is named in the entry's command.
        let report = DigestReport { index, host_id: 0, digest: Bytes::copy_from_slice(&own) };
        batch.propose_after_commit(Body::DigestReport(report));
        Ok(Bytes::new())
    }

    /// Applies a replica's report of a checkpoint, and acts on all reports so far: it warns of a first disagreement,
    /// marks the checkpoint as verified or unsettled, or halts this replica.
    pub(crate) fn apply_report(&mut self, batch: &mut Batch, report: &DigestReport) -> Result<Bytes, CallAbort> {
        let Ok(digest) = EffectDigest::try_from(&*report.digest) else {
            return Err(Cause::ReportDigestLength.into());
        };
        let conn = self.conn()?;
        let judgment = checkpoints::record_report(conn, report.index, report.host_id, &digest)?;
        if let Some(alarm) = &judgment.warning {
            let active = batch.active().cloned();
            let record = active.as_ref().map(|active| &active.record);
            history::add(conn, batch.meta(), HistoryEvent::ReplicasDiffer, record, alarm.as_str())?;
            tracing::error!("{alarm}; see docs/operating/repair/replicas-differ.md");
            batch.mark_new_warning();
            // A module that keeps state in a reused instance is the likeliest cause, even if no audit has caught it. So
            // reuse ends, unless the module was activated only after that checkpoint.
            let concerned =
                |active: &Arc<ActiveModule>| active.record.reuse && report.index >= active.record.activated_index;
            if let Some(active) = active.filter(concerned) {
                self.disable_reuse(batch, &active, "reuse is ended, since replicas differ")?;
            }
        }
        if judgment.verified {
            batch.mark_verified(report.index);
        }
        if judgment.unsettled && !checkpoints::has_ignore_file(self.dir()) {
            batch.mark_unsettled(report.index);
        }
        if let Some(why) = judgment.halt
            && !checkpoints::has_ignore_file(self.dir())
        {
            checkpoints::halt(self.conn()?, &why)?;
            batch.halt(why);
        }
        Ok(Bytes::new())
    }
}
