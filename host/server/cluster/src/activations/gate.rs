//! The gate that every change of a machine's module passes: activations, rollbacks, and the steps of rollouts and
//! deployments. It finds what the change would lose, and refuses what the request does not accept.
//!
//! The gate runs on the proposing host, just before the entry. Within the entry, a trial would hold up every replica. So
//! it cannot see the writes that come between the two. Another activation in between makes the machine reject the entry.

use std::time::{Duration, Instant};

use bytes::Bytes;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{
    ModuleRecord,
    trial::{Candidate, Predecessor, has_named_migrations, would_migrate},
};
use telegraft_ports::Rejection;
use telegraft_project::{
    describe_edited_migration,
    losses::{ALL_LOSSES, NOT_TRIED, is_allowed, not_tried_advice, objections, remove_examples},
};
use telegraft_proto::v1::{DryRunReport, PendingWork, edited_migration::Kind};
use telegraft_raft::Index;
use telegraft_server_base::refusal::{Cause, LOSS_NOT_ACCEPTED, Refusal};
use telegraft_server_replica::routing::reads::read_blocking;
use tokio::task::block_in_place;
use tonic::Code;

use super::breaking::breaking_changes;
use crate::{
    machines::resolved::ResolvedMachine,
    modules::trials::{candidate, refusal_for},
};

/// How long a change waits at most for the host's other trials and backups.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(60);

/// A change of a machine's module.
pub struct ModuleChange<'a> {
    /// The module that is to be active.
    pub module: &'a ModuleRecord,
    /// Whether the machine goes back to it, so that downgrades may run.
    pub returns: bool,
    /// The names of the losses that the request accepts.
    pub allowed_losses: &'a [String],
}

/// What the gate knows of a change that it lets pass.
#[derive(Default)]
pub struct Clearance {
    /// The index of the activation with which the change was compared; 0 if no module is active.
    pub activated_index: Index,
    /// The work that the module takes over from one of another name.
    pub pending_work: Option<PendingWork>,
    /// Why the migration has failed on the copy. The machine rejects its entry likewise, which operators can have
    /// explained.
    pub rejection: Option<Rejection>,
    /// Whether the machine must reject the entry even if the migration succeeds there, because its losses are unknown.
    pub has_failed_trial: bool,
}

impl ResolvedMachine {
    /// Lets a change pass, unless it has a loss that it does not accept, or cannot be tried.
    ///
    /// # Errors
    ///
    /// Both refusals have the cause name [`LOSS_NOT_ACCEPTED`]. Also fails if this host is behind.
    pub async fn pass_gate(&self, change: &ModuleChange<'_>, timeout: Option<Duration>) -> Result<Clearance, Refusal> {
        let ModuleChange { module, returns, allowed_losses } = *change;
        self.catch_up_for_gate(change, timeout).await?;
        let active = self.reader.active();
        let activated_index = active.as_ref().map_or(0, |active| active.record.activated_index);
        let mut clearance = Clearance { activated_index, ..Clearance::default() };
        if active.is_some_and(|active| active.record.digest == module.digest) {
            return Ok(clearance);
        }
        let mut report = DryRunReport { name: module.name.clone(), ..DryRunReport::default() };
        report.pending_work = read_blocking(|| self.reader.pending_work_for(&module.name))?;

        if let Some(code) = unless_not_tried(self.trials.compare_code(module, returns).await, change)?.flatten() {
            report.edited_migration = unless_not_tried(code.edit.map_err(refusal_for), change)?.flatten();
            compare_services(&mut report, &code.predecessor, &code.service.bytes, returns);
        }

        let needs_copy =
            !is_allowed(allowed_losses, ALL_LOSSES) && read_blocking(|| would_migrate(&self.reader, module, returns))?;
        if needs_copy {
            let candidate = Candidate { returns, ..candidate(&self.host, Bytes::new(), module.reuse) };
            let slot_wait = timeout.map_or(SLOT_WAIT_MAX, |timeout| SLOT_WAIT_MAX.min(timeout / 2));
            let tried = self.trials.try_migration(module.digest, candidate, slot_wait).await;
            if let Some(tried) = unless_not_tried(tried, change)? {
                report.init_runs = tried.activation.init_runs;
                report.data_losses = tried.data_losses;
                clearance.rejection = tried.activation.refused;
                clearance.has_failed_trial = clearance.rejection.is_some() && !is_allowed(allowed_losses, NOT_TRIED);
                // Hosts of 0.6.0 cannot be told to reject the entry.
                if clearance.has_failed_trial
                    && !self.host.directory.current().supports(ClusterFeature::FailedTrials)
                    && let Some(rejection) = clearance.rejection
                {
                    return Err(Refusal::new(Cause::PreconditionFailed, rejection.message()));
                }
            }
        }

        // Rollouts, revisions and the audit log store the refusal.
        remove_examples(&mut report.data_losses);
        match loss_refusal(&report, allowed_losses) {
            None => Ok(Clearance { pending_work: report.pending_work, ..clearance }),
            Some(why) => Err(Refusal::new(Cause::PreconditionFailed, why).with_cause_name(LOSS_NOT_ACCEPTED)),
        }
    }

    /// Applies the newest entries. A host that stays behind may still judge a change whose losses do not depend on the
    /// data, such as the rollback of code alone, which may be urgent.
    async fn catch_up_for_gate(&self, change: &ModuleChange<'_>, timeout: Option<Duration>) -> Result<(), Refusal> {
        let ModuleChange { module, returns, allowed_losses } = *change;
        if self.catch_up(timeout).await.is_ok() || is_allowed(allowed_losses, NOT_TRIED) {
            return Ok(());
        }
        let depends_on_data = self.reader.active().is_some_and(|active| active.record.name != module.name)
            || read_blocking(|| would_migrate(&self.reader, module, returns))?
            || (!returns && read_blocking(|| has_named_migrations(&self.reader, &module.name))?);
        if !depends_on_data {
            return Ok(());
        }
        // An earlier entry may take longer than a host waits for a write, and the change would wait for it in any case.
        let patience_end = Instant::now() + timeout.unwrap_or_default() / 2;
        loop {
            self.check_not_halted()?;
            let deadline = self.writes.deadline(timeout);
            match self.until_current(deadline).await {
                Err(_) if self.group.apply_lag() > 0 && (deadline..patience_end).contains(&Instant::now()) => {}
                current => return current,
            }
        }
    }
}

/// The result of a check; `None` if it could not be made, and the change accepts that.
fn unless_not_tried<T>(checked: Result<T, Refusal>, change: &ModuleChange<'_>) -> Result<Option<T>, Refusal> {
    let refusal = match checked {
        Ok(result) => return Ok(Some(result)),
        Err(refusal) if refusal.cause == Cause::BadModule => return Err(refusal),
        Err(refusal) => refusal,
    };
    let why = refusal.full_message();
    if is_allowed(change.allowed_losses, NOT_TRIED) {
        tracing::warn!(digest = %change.module.digest, why, "a change of the module goes on untried, as its request allows");
        return Ok(None);
    }
    let message = format!("the change could not be tried: {why}\n  {}", not_tried_advice());
    Err(Refusal::new(refusal.cause, message).with_cause_name(LOSS_NOT_ACCEPTED))
}

/// Adds to a report what the new `service` would break for the clients of the `predecessor`.
fn compare_services(report: &mut DryRunReport, predecessor: &Predecessor, service: &[u8], returns: bool) {
    report.breaking_changes = block_in_place(|| breaking_changes(&predecessor.service, service));
    // A swap for a test stays one command, and a rollback always removes what the newer version has added.
    report.may_break_clients = returns || predecessor.name != report.name;
}

/// Adds to the report of a dry run what the gate finds besides the copy, and its verdict.
pub fn complete_dry_run(
    report: &mut DryRunReport,
    predecessor: Option<&Predecessor>,
    returns: bool,
    allowed: &[String],
) {
    let lacks_migration = report.edited_migration.as_ref().is_some_and(|edit| edit.kind() == Kind::Missing);
    if lacks_migration && report.refused.is_empty() {
        report.refused = describe_edited_migration(report).unwrap_or_default();
        report.refused_code = Code::FailedPrecondition.into();
    }
    if let Some(predecessor) = predecessor {
        let service = report.service.clone();
        compare_services(report, predecessor, &service, returns);
    }
    report.loss_refusal = loss_refusal(report, allowed).unwrap_or_default();
}

/// Why a change with this report is refused, if it accepts only the `allowed` losses.
fn loss_refusal(report: &DryRunReport, allowed: &[String]) -> Option<String> {
    let reasons: Vec<_> = objections(&[("", report)], allowed).iter().map(ToString::to_string).collect();
    (!reasons.is_empty()).then(|| reasons.join("\n"))
}
