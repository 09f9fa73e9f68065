//! `telegraft module activate --dry-run` with a prefix. A host keeps the module from one dry run to the next, so it is
//! sent to each host and compiled there once.

use std::{
    cell::RefCell,
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_cli_base::{
    connect::{Connection, Target},
    error_details::Reason,
    failure::{Failure, code_name},
    modules::digest_of,
    output::{Output, counted, format_elapsed, short_digest},
    safe_text::marked_lines,
};
use telegraft_project::describe_effects;
use telegraft_proto::v1::{DryRunReport, TryModule};
use tonic::Code;

use super::trial::{NEWER_CHECKS, dry_run_json, request_dry_run};
use crate::cli::{
    losses::with_loss_refusal,
    many::{MachineReport, Selection},
};

/// How long to wait for a host that runs another trial, unless `--timeout` sets another time.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two such attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Tries an activation that accepts these losses on a copy of each machine of the prefix.
///
/// # Errors
///
/// Fails if any machine would refuse it, or cannot try it.
pub async fn run(
    target: &Target,
    bytes: Bytes,
    reuse: bool,
    allowed_losses: Vec<String>,
    output: Output,
) -> Result<(), Failure> {
    // A host runs one trial at a time.
    let selection = Selection::resolve(target, &target.machine).await?.at_once(1);
    let module = CandidateModule { allowed_losses, ..CandidateModule::new(bytes, reuse) };
    let tried = selection.run_each("dry runs", async |connection| module.try_on(&connection).await).await;
    if let Some(refusal) = module.take_refusal() {
        return Err(refusal);
    }
    // Hosts of earlier releases report only the time of `init`, and leave `wait_us` at 0.
    let wait_us = |report: &DryRunReport| report.wait_us.max(report.init_us);
    if !output.json
        && let Some((name, slowest)) = tried.done.iter().max_by_key(|(_, report)| wait_us(report))
    {
        let DryRunReport { name: module, version, digest, .. } = slowest;
        let machines = counted(tried.done.len() as u64, "machine");
        output.line(&format!(
            "{module} {version} ({}) was tried on copies of {machines}; nothing was changed",
            short_digest(digest)
        ));
        if slowest.init_runs {
            output.line(&format!(
                "the longest init is that of {name}: writes would wait {}",
                format_elapsed(wait_us(slowest).saturating_mul(1_000))
            ));
        }
    }
    tried.and_then(|_, report| to_machine_report(&with_loss_refusal(report))).report(output)
}

/// The module that is tried.
pub struct CandidateModule {
    bytes: Bytes,
    digest: String,
    reuse: bool,
    allowed_losses: Vec<String>,
    /// Why a host has refused the module itself. No other machine is tried then.
    refusal: RefCell<Option<Failure>>,
}

impl CandidateModule {
    /// A module that no host has refused yet.
    pub fn new(bytes: Bytes, reuse: bool) -> Self {
        Self { digest: digest_of(&bytes), bytes, reuse, allowed_losses: Vec::new(), refusal: RefCell::default() }
    }

    /// Why a host has refused the module itself, if one has.
    fn take_refusal(&self) -> Option<Failure> {
        self.refusal.take()
    }

    /// Makes a dry run of the module on the machine of a connection. The first attempt sends only the module's digest,
    /// because the host may still have the module from the dry run of another machine.
    pub async fn try_on(&self, connection: &Connection) -> Result<DryRunReport, Failure> {
        let head = TryModule {
            reuse: self.reuse,
            digest: self.digest.clone(),
            allowed_losses: self.allowed_losses.clone(),
            ..TryModule::default()
        };
        let started_at = Instant::now();
        let mut bytes = Bytes::new();
        while self.refusal.borrow().is_none() {
            let failure = match request_dry_run(connection, bytes.clone(), head.clone()).await {
                Ok(report) => return Ok(report),
                Err(failure) => failure,
            };
            match failure.details.reason {
                // The host does not have the module. One of an earlier version says the same about the missing bytes.
                Some(Reason::BadModule) if bytes.len() < self.bytes.len() => bytes = self.bytes.clone(),
                Some(Reason::BadModule) => *self.refusal.borrow_mut() = Some(failure),
                Some(Reason::Overloaded) if started_at.elapsed() < connection.timeout.or(BUSY_TIMEOUT) => {
                    tokio::time::sleep(RETRY_PAUSE).await
                }
                _ => return Err(failure),
            }
        }
        Err(Failure::refused("the module is refused"))
    }
}

/// What a machine would do. A refusal is a failure, which has the whole report for programs.
fn to_machine_report(report: &DryRunReport) -> Result<MachineReport, Failure> {
    if !report.refused.is_empty() {
        let code = Code::from_i32(report.refused_code);
        let why = marked_lines(&report.refused);
        let mut failure = Failure::refused(format!("would be refused: {}: {why}", code_name(code)));
        failure.details.code = Some(code);
        failure.details.add("dry_run", dry_run_json(report));
        return Err(failure);
    }
    let mut lines = describe_effects(report);
    if !report.has_data_checks {
        lines.push(format!("warning: its host is of an earlier release, and has not looked for {NEWER_CHECKS}"));
    }
    Ok(MachineReport::new(format!("would be activated {}", lines.join("\n")), dry_run_json(report)))
}
