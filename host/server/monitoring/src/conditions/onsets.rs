//! Remembers when this host first saw each condition that still holds. Nothing of it survives a restart.

use std::{collections::BTreeMap, mem, time::SystemTime};

use telegraft_conditions::Subject;

use super::report::Reported;

/// What makes two conditions the same one. The message is no part of it, because its figures change.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    group: Option<u64>,
    kind: &'static str,
    subject: Subject,
}

/// The times at which the present conditions were first seen.
pub struct Onsets(BTreeMap<Identity, SystemTime>);

impl Onsets {
    /// The record of a host that has seen no condition.
    pub const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Gives each condition of `list` that lacks one the time when it was first seen. Forgets all others, except those
    /// of the groups that were not examined for this list.
    pub fn date(&mut self, list: &mut [Reported], is_unexamined: impl Fn(u64) -> bool, now: SystemTime) {
        let earlier = mem::take(&mut self.0);
        for Reported { condition, group, .. } in list.iter_mut().filter(|reported| reported.condition.since.is_none()) {
            let identity = Identity { group: *group, kind: condition.kind.name, subject: condition.subject.clone() };
            let onset = earlier.get(&identity).copied().unwrap_or(now);
            condition.since = Some(onset);
            self.0.insert(identity, onset);
        }
        self.0.extend(earlier.into_iter().filter(|(identity, _)| identity.group.is_some_and(&is_unexamined)));
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use telegraft_conditions::{Condition, kinds::replicas::NO_LEADER};

    use super::{super::report::Source, *};

    /// Dates a condition of each of these groups at this second. Returns the seconds since which they hold.
    fn look(onsets: &mut Onsets, second: u64, groups: &[u64], unexamined: &[u64]) -> Vec<u64> {
        let reported = |group: &u64| Reported {
            condition: Condition::new(&NO_LEADER, Subject::Machine(group.to_string()), format!("at {second}")),
            source: Source::Check,
            group: Some(*group),
        };
        let mut list: Vec<Reported> = groups.iter().map(reported).collect();
        onsets.date(&mut list, |group| unexamined.contains(&group), UNIX_EPOCH + Duration::from_secs(second));
        list.iter().map(|one| one.condition.since.unwrap().duration_since(UNIX_EPOCH).unwrap().as_secs()).collect()
    }

    #[test]
    fn a_condition_keeps_its_onset_until_it_is_seen_to_have_ended() {
        let mut onsets = Onsets::new();
        assert_eq!(look(&mut onsets, 10, &[1, 2], &[]), [10, 10]);
        assert_eq!(look(&mut onsets, 20, &[3], &[1]), [20]);
        assert_eq!(look(&mut onsets, 30, &[1, 2, 3], &[]), [10, 30, 20]);
    }
}
