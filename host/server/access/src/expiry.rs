//! The tokens that expire soon or have expired, for `telegraft status` and the metrics.

use std::time::Duration;

use telegraft_conditions::{
    Condition, Subject,
    kinds::security::{TOKEN_EXPIRED, TOKEN_EXPIRING},
};
use telegraft_config::settings::format_roughly;
use telegraft_directory::{State, is_invitation, token_lifetime_us};
use telegraft_proto::internal::{AccessKind, AccessRecord};

use crate::credentials::now_us;

/// Maximum number of tokens that a warning names. A cluster may have thousands.
const NAMED_TOKENS_MAX: usize = 5;

/// The tokens that an operator should rotate or revoke, each list in the order of their expiry.
pub struct DueTokens<'a> {
    /// Those that expire soon.
    pub expiring: Vec<&'a AccessRecord>,
    /// Those that have expired.
    pub expired: Vec<&'a AccessRecord>,
    now_us: u64,
}

impl<'a> DueTokens<'a> {
    /// Finds the tokens that have less than `alarm` left, and less than a quarter of their lifetime. Without the second
    /// rule, a short-lived token would raise an alarm from the start.
    pub fn find(directory: &'a State, alarm: Duration) -> Self {
        let now_us = now_us();
        let is_due = |token: &&AccessRecord| {
            let quarter = token_lifetime_us(token).map_or(Duration::MAX, |life_us| Duration::from_micros(life_us / 4));
            token.expires_us != 0 && Duration::from_micros(token.expires_us.saturating_sub(now_us)) < alarm.min(quarter)
        };
        // Invitations are meant to expire, and the cluster removes them.
        let tokens = directory.access_for_operators(AccessKind::Token).filter(|token| !is_invitation(token));
        let mut due: Vec<&AccessRecord> = tokens.filter(is_due).collect();
        due.sort_by_key(|token| token.expires_us);
        let (expired, expiring) = due.into_iter().partition(|token| token.expires_us <= now_us);
        Self { expiring, expired, now_us }
    }

    /// What `telegraft status` says.
    pub fn conditions(&self) -> Vec<Condition> {
        let lists = [(&self.expiring, &TOKEN_EXPIRING, "expire soon"), (&self.expired, &TOKEN_EXPIRED, "have expired")];
        let mut conditions = Vec::new();
        for (tokens, kind, state) in lists {
            let named = tokens.iter().take(NAMED_TOKENS_MAX).map(|token| self.describe(token));
            let more = tokens.len().saturating_sub(NAMED_TOKENS_MAX);
            let rest = (more > 0).then(|| format!("{more} more of the tokens {state}: see `telegraft token list`"));
            conditions.extend(named.chain(rest).map(|message| Condition::new(kind, Subject::Cluster, message)));
        }
        conditions
    }

    fn describe(&self, AccessRecord { name, expires_us, .. }: &AccessRecord) -> String {
        let time = format_roughly(Duration::from_secs(expires_us.abs_diff(self.now_us).div_ceil(1_000_000)));
        let when = if *expires_us > self.now_us { format!("expires in {time}") } else { format!("expired {time} ago") };
        format!("the token {name} {when}: give it a new secret with `telegraft token rotate {name}`, or revoke it")
    }
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::DirectoryState;

    use super::*;

    #[test]
    fn a_token_is_due_within_the_alarm_and_the_last_quarter_of_its_life() {
        let day = |number: i64| now_us().saturating_add_signed(number * 86_400_000_000);
        let tokens = [
            ("lasting", day(-900), 0),
            ("far", day(-900), day(31)),
            ("near", day(-900), day(29)),
            ("young", day(-2), day(1)),
            ("old", day(-4), day(1)),
            ("of a release", 0, day(20)),
            ("over", day(-2), day(-1)),
        ];
        let record = |(name, issued_us, expires_us): (&str, _, _)| AccessRecord {
            kind: AccessKind::Token.into(),
            name: name.into(),
            issued_us,
            expires_us,
            ..AccessRecord::default()
        };
        let records = State::from(DirectoryState { access: tokens.map(record).into(), ..DirectoryState::default() });
        let due = DueTokens::find(&records, Duration::from_hours(30 * 24));
        let names = |tokens: &[&AccessRecord]| tokens.iter().map(|token| token.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(&due.expiring), ["old", "of a release", "near"]);
        assert_eq!(names(&due.expired), ["over"]);
        assert!(DueTokens::find(&records, Duration::ZERO).conditions().is_empty());
    }
}
