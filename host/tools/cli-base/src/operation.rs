//! Wraps a call that changes the cluster. An [`Operation`] shows progress while the command waits for the call, and has
//! the advice for the case that the call's outcome is unknown.

use std::{
    convert::Infallible,
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::sleep;
use tonic::{Response, Status};

use crate::{
    advice::machine_flag,
    failure::{CallAdvice, Failure},
    streams::{is_stderr_json, stderr_line},
};

/// How long a command waits before a terminal shows a spinner.
const SPINNER_DELAY: Duration = Duration::from_secs(1);
/// Interval between two frames of a spinner or a bar.
const FRAME_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between two lines of progress without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// Set within [`without_progress`].
    static IS_QUIET: ();
}

/// Waits for `work`, whose operations show no progress: the caller shows that of the whole.
pub async fn without_progress<T>(work: impl Future<Output = T>) -> T {
    IS_QUIET.scope((), work).await
}

/// A change of the cluster.
pub struct Operation {
    /// What is being done, such as "activating the module". It must not state an outcome.
    doing: String,
    /// What to do if the outcome is unknown. It names only commands and flags that exist for this change.
    advice: String,
    /// What to do if the change reaches a limit of the machine; `None` for the usual advice.
    limit_advice: Option<&'static str>,
    /// Shows the progress on a terminal, instead of a spinner.
    bar: Option<ProgressBar>,
    /// What the bar counts, if the lines of progress include its position.
    unit: Option<&'static str>,
}

impl Operation {
    /// A change whose outcome the command `telegraft {shown_by}` shows.
    pub fn new(doing: &str, shown_by: &str) -> Self {
        let advice = format!("`telegraft {shown_by}` shows whether it has happened: look there before you repeat it");
        Self::with_own_advice(doing, &advice)
    }

    /// Like [`Self::new`], for a change within a machine. An empty name means `main`.
    pub fn in_machine(machine: &str, doing: &str, shown_by: &str) -> Self {
        Self::new(doing, &format!("{shown_by}{}", machine_flag(machine)))
    }

    /// A change with its own advice for an unknown outcome.
    pub fn with_own_advice(doing: &str, advice: &str) -> Self {
        Self { doing: doing.to_owned(), advice: advice.to_owned(), limit_advice: None, bar: None, unit: None }
    }

    /// A change that may be made twice without harm.
    pub fn repeatable(doing: &str) -> Self {
        Self::with_own_advice(doing, "run the command again, which is safe")
    }

    /// Adds a sentence to the advice.
    pub fn and_advise(self, advice: &str) -> Self {
        Self { advice: format!("{}. {advice}", self.advice), ..self }
    }

    /// Replaces the usual advice for a change that reaches a limit of the machine.
    pub fn with_limit_advice(self, advice: &'static str) -> Self {
        Self { limit_advice: Some(advice), ..self }
    }

    /// Shows this bar on a terminal. The caller advances it.
    pub fn with_bar(self, bar: ProgressBar) -> Self {
        Self { bar: Some(bar), ..self }
    }

    /// Includes the bar's position in the lines of progress that are printed without a terminal. `unit` is a plural,
    /// such as "machines".
    pub fn counting(self, unit: &'static str) -> Self {
        Self { unit: Some(unit), ..self }
    }

    /// Waits for the call that makes the change, and returns its reply.
    ///
    /// # Errors
    ///
    /// Returns the cluster's refusal, or says that the outcome is unknown.
    pub async fn run<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Failure> {
        self.wait(call).await.map(Response::into_inner).map_err(|status| self.failure(&status))
    }

    /// Waits for `work`, and shows progress if that takes long.
    pub async fn wait<T>(&self, work: impl Future<Output = T>) -> T {
        let result = tokio::select! {
            result = work => result,
            never = self.show_progress() => match never {},
        };
        self.bar.iter().for_each(ProgressBar::finish_and_clear);
        result
    }

    /// The failure of a call that was to make the change.
    pub fn failure(&self, status: &Status) -> Failure {
        let advice = CallAdvice { if_outcome_unknown: Some(&self.advice), if_limit_reached: self.limit_advice };
        Failure::from_call(&self.doing, status, advice)
    }

    /// Shows progress until the future is dropped: a bar or a spinner on a terminal, and otherwise a line now and then.
    async fn show_progress(&self) -> Infallible {
        let started_at = Instant::now();
        sleep(SPINNER_DELAY).await;
        let is_wanted = !is_stderr_json() && IS_QUIET.try_with(|()| ()).is_err();
        let is_terminal = io::stderr().is_terminal();
        // A spinner is erased when it is dropped.
        let bar = (is_wanted && is_terminal).then(|| self.bar.clone().unwrap_or_else(|| self.spinner()));
        bar.iter().for_each(|bar| bar.enable_steady_tick(FRAME_INTERVAL));
        loop {
            sleep(LINE_INTERVAL).await;
            if is_wanted && !is_terminal {
                let state = match self.bar.as_ref().zip(self.unit) {
                    Some((bar, unit)) => format!("{} of {} {unit}", bar.position(), bar.length().unwrap_or_default()),
                    None => "still waiting".to_owned(),
                };
                stderr_line(format_args!("{}: {state} after {} s", self.doing, started_at.elapsed().as_secs()));
            }
        }
    }

    fn spinner(&self) -> ProgressBar {
        let bar = ProgressBar::new_spinner().with_elapsed(SPINNER_DELAY).with_message(self.doing.clone());
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}, {elapsed}") {
            bar.set_style(style);
        }
        bar
    }
}
