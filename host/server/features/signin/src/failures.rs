//! The failures of sign-ins that an operator may have to repair, and their conditions. A host learns of them only when
//! a user signs in, so a failure is reported until the next success, or for an hour.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use telegraft_conditions::{
    Condition, Subject,
    kinds::modules::{SIGN_IN_FAILED, SIGN_INS_FAILING},
};
use tokio::time::Instant;

/// How long a failure is reported, unless a success follows.
const REPORT_TIME: Duration = Duration::from_hours(1);

/// The failures at one place since its last success.
struct FailureStreak {
    began_at: SystemTime,
    newest_at: Instant,
    newest_cause: String,
    /// One failure may be a lost packet. A second one shows that users cannot sign in.
    is_repeated: bool,
}

/// The recent failures of this host, by their places. A place is the URL of an endpoint or of an issuer.
#[derive(Default)]
pub struct Failures(Mutex<BTreeMap<String, FailureStreak>>);

impl Failures {
    /// Records why a step of a sign-in has failed at `place`, or that it has succeeded.
    pub fn record(&self, place: &str, cause: Option<&str>) {
        let mut streaks = self.0.lock();
        streaks.retain(|_, streak| streak.newest_at.elapsed() < REPORT_TIME);
        let earlier = streaks.remove(place);
        let Some(cause) = cause else { return };
        let streak = FailureStreak {
            began_at: earlier.as_ref().map_or_else(SystemTime::now, |earlier| earlier.began_at),
            newest_at: Instant::now(),
            newest_cause: cause.to_owned(),
            is_repeated: earlier.is_some(),
        };
        streaks.insert(place.to_owned(), streak);
    }

    /// One condition for each place that has failed recently.
    pub fn conditions(&self) -> Vec<Condition> {
        let streaks = self.0.lock();
        let recent = streaks.iter().filter(|(_, streak)| streak.newest_at.elapsed() < REPORT_TIME);
        recent.map(|(place, streak)| streak.condition(place)).collect()
    }
}

impl FailureStreak {
    fn condition(&self, place: &str) -> Condition {
        let kind = if self.is_repeated { &SIGN_INS_FAILING } else { &SIGN_IN_FAILED };
        let message = format!("sign-ins fail at {place}: {}; see docs/modules/sign-in.md", self.newest_cause);
        Condition::new(kind, Subject::Issuer(place.to_owned()), message).since(self.began_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_in_a_row_at_one_place_fail_the_status() {
        let failures = Failures::default();
        let kinds = || failures.conditions().iter().map(|condition| condition.kind.name).collect::<Vec<_>>();
        failures.record("https://a.test/token", Some("timeout"));
        failures.record("https://b.test/token", Some("timeout"));
        assert_eq!(kinds(), ["sign_in_failed", "sign_in_failed"]);
        failures.record("https://a.test/token", Some("timeout"));
        assert_eq!(kinds(), ["sign_ins_failing", "sign_in_failed"]);
        failures.record("https://a.test/token", None);
        failures.record("https://b.test/token", None);
        failures.record("https://a.test/token", Some("timeout"));
        assert_eq!(kinds(), ["sign_in_failed"]);
    }
}
