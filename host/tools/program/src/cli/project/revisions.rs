//! Asks for a project's revisions, and follows one to its end, also through other hosts when one fails.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use telegraft_cli_base::{
    advice::for_machine,
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    safe_text::one_line,
    streams::{is_stderr_json, stderr_line},
};
use telegraft_proto::v1::{ListRevisions, Revision, RevisionList, RevisionProgress, revision_progress::State};
use telegraft_reconciler::step_target;
use tonic::Status;

use crate::cli::rollout::watch::{failover_connections, is_permanent_error};

/// Minimum deadline of a request that waits for news. A host holds such a request for some seconds while there is none.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause before the next host is asked.
const NEXT_HOST_PAUSE: Duration = Duration::from_millis(200);
/// Time without any answer after which the command no longer follows a revision.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Reads the revisions of one project, and fails over between the cluster's hosts.
pub struct RevisionClient {
    project: String,
    /// The first host is the one to ask. There is always at least one.
    hosts: Vec<Connection>,
}

impl RevisionClient {
    /// Connects to the target's first host, or to another one if that is not ready.
    pub async fn connect(target: &Target, project: &str) -> Result<Self, Failure> {
        let mut revisions = Self { project: project.to_owned(), hosts: failover_connections(target).await? };
        let ready = target.replacement_if_not_ready(&revisions.host().address).await;
        if let Some(ready) = ready {
            revisions.use_host(ready);
        }
        Ok(revisions)
    }

    /// The host to ask.
    pub fn host(&self) -> &Connection {
        &self.hosts[0]
    }

    /// Asks this host from now on.
    pub fn use_host(&mut self, host: Connection) {
        self.hosts.insert(0, host);
    }

    /// Turns to the next host, after a pause.
    pub async fn fail_over(&mut self) {
        self.hosts.rotate_left(1);
        tokio::time::sleep(NEXT_HOST_PAUSE).await;
    }

    /// Lists revisions. A majority confirms the answer, so a host that is behind or cut off cannot mislead. If the
    /// request has the progress that is `known`, the host waits for news before it answers.
    async fn request_list(&self, query: ListRevisions) -> Result<RevisionList, Status> {
        let waits = query.known.is_some();
        let mut request = self.host().request(ListRevisions { project: self.project.clone(), ..query });
        if waits {
            request.set_timeout(self.host().timeout.for_ordinary_call().max(LONG_POLL_TIMEOUT));
        }
        Ok(self.host().projects().revisions(request).await?.into_inner())
    }

    /// The revisions that the cluster keeps, the newest first.
    pub async fn list(&self) -> Result<RevisionList, Failure> {
        let listed = self.request_list(ListRevisions::default()).await;
        listed.map_err(|status| Failure::from_read_status("listing the revisions", &status))
    }

    /// Like [`Self::list`], but first waits until no revision is being deployed.
    pub async fn list_when_idle(&mut self) -> Result<Vec<Revision>, Failure> {
        loop {
            let all = self.list().await?.revisions;
            let Some(running) = all.first().filter(|newest| progress_of(newest).state() == State::Running) else {
                return Ok(all);
            };
            if !is_stderr_json() {
                let number = running.number;
                stderr_line(format_args!("waiting for revision {number}, which is being deployed (--cancel ends it)"));
            }
            self.wait_until_ended(running).await?;
        }
    }

    /// Waits until a revision no longer runs.
    pub async fn wait_until_ended(&mut self, revision: &Revision) -> Result<RevisionProgress, Failure> {
        let steps = StepProgress::new(&format!("revision {}", revision.number));
        steps.operation.wait(self.follow(revision.number, progress_of(revision), &steps)).await
    }

    /// Shows the progress of revision `number` until it stops running, and returns its last progress, which may be a
    /// failure. `known` is the progress seen so far. After an error it tries another host, and gives up only if the
    /// error is permanent or no host has answered for `SILENCE_MAX`.
    async fn follow(
        &mut self,
        number: u64,
        mut known: RevisionProgress,
        steps: &StepProgress,
    ) -> Result<RevisionProgress, Failure> {
        let mut answered_at = Instant::now();
        let mut last_error = None;
        while known.state() == State::Running {
            steps.show(&known);
            match self
                .request_list(ListRevisions { number, known: Some(known.clone()), ..ListRevisions::default() })
                .await
            {
                Ok(list) => {
                    let gone = || Failure::refused(format!("the cluster no longer has revision {number}"));
                    let now = progress_of(list.revisions.first().ok_or_else(gone)?);
                    if now.state() == State::Running && !now.why.is_empty() && now.why != known.why && !is_stderr_json()
                    {
                        steps
                            .bar
                            .suspend(|| stderr_line(format_args!("revision {number} waits: {}", one_line(&now.why))));
                    }
                    known = now;
                    answered_at = Instant::now();
                    last_error = None;
                }
                Err(status) => {
                    let status = more_informative_error(last_error.take(), status);
                    if is_permanent_error(&status) || answered_at.elapsed() > SILENCE_MAX {
                        return Err(Failure::from_read_status("following the deployment", &status)
                            .with_note(&continuation_note(number)));
                    }
                    last_error = Some(status);
                    self.fail_over().await;
                }
            }
        }
        Ok(known)
    }
}

/// Chooses which of two errors to report. That is the last one, unless it only says that a host did not answer while
/// the earlier one has a host's reason, such as a lost majority.
fn more_informative_error(earlier: Option<Status>, last: Status) -> Status {
    let is_silence = last.details().is_empty() && !is_permanent_error(&last);
    earlier.filter(|earlier| is_silence && !earlier.details().is_empty()).unwrap_or(last)
}

/// How far a revision has come.
pub fn progress_of(revision: &Revision) -> RevisionProgress {
    revision.progress.clone().unwrap_or_default()
}

/// Why a revision has failed or waits, with the machine of its step in the advice.
pub fn describe_why(progress: &RevisionProgress) -> String {
    for_machine(&progress.why, step_target(progress))
}

/// What a command says that ends before its revision does.
pub fn continuation_note(number: u64) -> String {
    format!("the cluster continues with revision {number}: `telegraft deploy --status` shows its progress")
}

/// Shows the steps of a deployment while its `operation` waits.
pub struct StepProgress {
    pub operation: Operation,
    bar: ProgressBar,
}

impl StepProgress {
    pub fn new(doing: &str) -> Self {
        let bar = progress_bar("{spinner} {pos} of {len} steps, {elapsed}: {wide_msg}");
        Self { operation: Operation::repeatable(doing).with_bar(bar.clone()).counting("steps"), bar }
    }

    pub fn show(&self, progress: &RevisionProgress) {
        self.bar.set_length(progress.steps.into());
        self.bar.set_position(progress.steps_done.into());
        self.bar.set_message(one_line(&progress.step).into_owned());
    }
}

/// A line of progress for a terminal.
pub fn progress_bar(template: &str) -> ProgressBar {
    let bar = if is_stderr_json() { ProgressBar::hidden() } else { ProgressBar::new(0) };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_host_does_not_hide_the_reason_of_another() {
        let refusal = |why: &str| Status::with_details(tonic::Code::Unavailable, why, vec![1_u8].into());
        for (last, expected) in [
            (Status::unavailable("http2 error"), "no leader"),
            (refusal("stopping"), "stopping"),
            (Status::unauthenticated("expired"), "expired"),
        ] {
            assert_eq!(more_informative_error(Some(refusal("no leader")), last).message(), expected);
        }
    }
}
