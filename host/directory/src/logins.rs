//! Which logins have ended. A login itself is only in its user's cookie, so signing in stores nothing.
//!
//! A login's id has the directory's index at the time when the login began, so logins are ordered. A user's record ends
//! all of the user's logins before some index, and a few single logins. The record with an empty principal applies to
//! all users of a project. One with an address in the place of the principal applies to the logins with that address.
//!
//! When a user's record is evicted, for its age or for lack of room, the project's record is raised to cover it. So
//! neither a limit nor a wrong clock revives a login. Backups have none of this, and no restore changes it.

use std::sync::Arc;

use imbl::OrdMap;
use telegraft_proto::internal::{EndLogins, EndedLogins, LoginId};
use telegraft_raft::Index;
use telegraft_site::sign_in::{DAY_US, DAYS_MAX};

/// Maximum length of the principal whose logins are ended, in bytes.
pub const USER_BYTES_MAX: usize = 128;

/// Maximum number of users with a record. Each host has them in memory.
const USERS_MAX: usize = 100_000;
/// Maximum number of single logins in a record.
const SINGLE_LOGINS_MAX: usize = 8;
/// Maximum number of records that one command forgets.
const EVICTIONS_MAX: usize = 16;

/// The ended logins of all projects. Clones share their memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EndedLoginSet {
    /// By [`key`].
    pub(crate) records: OrdMap<String, Arc<EndedLogins>>,
    /// The records of users, by their project and their index.
    queues: OrdMap<String, OrdMap<Index, Arc<EndedLogins>>>,
}

fn key(project: &str, principal: &str) -> String {
    format!("{project} {principal}")
}

fn oldest(queue: &OrdMap<Index, Arc<EndedLogins>>) -> Option<&Arc<EndedLogins>> {
    queue.values().next()
}

impl EndedLoginSet {
    /// Whether a login was ended, by its user's record or by the record for all users of the project.
    pub(crate) fn has_ended(&self, project: &str, principal: &str, id: LoginId) -> bool {
        let mut both = ["", principal].into_iter().filter_map(|whose| self.records.get(&key(project, whose)));
        both.any(|ended| id.index < ended.before || ended.single.contains(&id))
    }

    /// Adds a record whose key is free.
    pub(crate) fn put(&mut self, ended: EndedLogins) {
        let ended = Arc::new(ended);
        if !ended.principal.is_empty() {
            let mut queue = self.queues.remove(&ended.project).unwrap_or_default();
            queue.insert(ended.index, ended.clone());
            self.queues.insert(ended.project.clone(), queue);
        }
        self.records.insert(key(&ended.project, &ended.principal), ended);
    }

    /// Removes a record and returns it, or else an empty one. An empty `principal` names the record of the whole
    /// project.
    fn take(&mut self, project: &str, principal: &str) -> EndedLogins {
        let Some(ended) = self.records.remove(&key(project, principal)) else {
            return EndedLogins { project: project.to_owned(), principal: principal.to_owned(), ..Default::default() };
        };
        if !principal.is_empty()
            && let Some(mut queue) = self.queues.remove(project)
        {
            queue.remove(&ended.index);
            if !queue.is_empty() {
                self.queues.insert(project.to_owned(), queue);
            }
        }
        Arc::unwrap_or_clone(ended)
    }

    /// Ends one login, or all logins that began before the entry at `index`.
    pub(crate) fn end(&mut self, index: Index, EndLogins { project, principal, only, time_us }: EndLogins) {
        let EndedLogins { mut before, mut single, .. } = self.take(&project, &principal);
        match only {
            None => before = index,
            Some(id) if single.contains(&id) => {}
            Some(id) => single.push(id),
        }
        if single.len() > SINGLE_LOGINS_MAX {
            // The list is full: end all of the user's logins up to the oldest listed one, which frees its place.
            before = before.max(single.iter().map(|id| id.index.saturating_add(1)).min().unwrap_or(0));
        }
        single.retain(|id| id.index >= before);
        self.put(EndedLogins { project, principal, before, single, index, time_us });
        self.evict(time_us, USERS_MAX);
    }

    /// Evicts records whose logins have all expired. If more than `users_max` remain, the project with the most records
    /// loses its oldest one.
    fn evict(&mut self, now_us: u64, users_max: usize) {
        for _ in 0..EVICTIONS_MAX {
            let is_full = self.queues.values().map(|queue| queue.len()).sum::<usize>() > users_max;
            let longest = if is_full { self.queues.values().max_by_key(|queue| queue.len()) } else { None };
            let since_us = now_us.saturating_sub(u64::from(DAYS_MAX) * DAY_US);
            let expired = self.queues.values().filter_map(oldest).find(|ended| ended.time_us < since_us);
            let Some(evicted) = expired.or(longest.and_then(oldest)).cloned() else { return };
            self.take(&evicted.project, &evicted.principal);
            // The project's record takes over what the evicted record has ended, and so ends other users' older logins
            // too.
            let project_record = self.take(&evicted.project, "");
            let ends = evicted.single.iter().map(|id| id.index.saturating_add(1));
            self.put(EndedLogins {
                before: ends.fold(project_record.before.max(evicted.before), u64::max),
                ..project_record
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: Index) -> LoginId {
        LoginId { index, random: 7 }
    }

    fn end(project: &str, principal: &str, only: Option<Index>) -> EndLogins {
        EndLogins { project: project.into(), principal: principal.into(), only: only.map(id), time_us: 0 }
    }

    #[test]
    fn an_ending_spares_other_logins_users_and_projects() {
        let mut logins = EndedLoginSet::default();
        logins.end(10, end("a", "ada", Some(5)));
        logins.end(11, end("a", "bob", None));
        logins.end(12, end("b", "", None));
        let ended = |project, user| (1..20).filter(|at| logins.has_ended(project, user, id(*at))).count();
        assert_eq!([ended("a", "ada"), ended("a", "bob"), ended("a", "eve"), ended("b", "eve")], [1, 10, 0, 11]);
        assert!(!logins.has_ended("a", "ada", LoginId { random: 8, ..id(5) }));
    }

    #[test]
    fn no_bound_and_no_clock_revives_a_login() {
        let mut logins = EndedLoginSet::default();
        let user = |index: Index| if index < 50 { "ada".to_owned() } else { index.to_string() };
        logins.end(2, end("quiet", "ada", Some(1)));
        for index in 3..100 {
            logins.end(index, end("busy", &user(index), Some(index - 1)));
            logins.evict(0, 10);
            assert!(
                logins.records.len() <= 11 && logins.records.values().all(|one| one.single.len() <= SINGLE_LOGINS_MAX)
            );
            assert!((3..=index).all(|earlier| logins.has_ended("busy", &user(earlier), id(earlier - 1))));
            assert!(!logins.has_ended("busy", "ada", id(index)) && !logins.has_ended("quiet", "bob", id(1)));
        }
        let mut loaded = EndedLoginSet::default();
        logins.records.values().for_each(|ended| loaded.put(EndedLogins::clone(ended)));
        assert_eq!(loaded, logins);
        logins.evict(u64::MAX, 10);
        assert!(logins.queues.is_empty() && logins.records.len() == 2);
        assert!(logins.has_ended("quiet", "ada", id(1)) && logins.has_ended("busy", "99", id(98)));
    }

    #[test]
    fn an_ending_in_a_full_directory_changes_three_rows() {
        let mut logins = EndedLoginSet::default();
        let count = USERS_MAX as u64;
        for index in 1..=count {
            logins.put(EndedLogins { project: "a".into(), principal: index.to_string(), index, ..Default::default() });
        }
        let before = logins.clone();
        logins.end(count + 1, end("a", "ada", None));
        assert_eq!((before.records.diff(&logins.records).count(), logins.records.len()), (3, USERS_MAX + 1));
    }
}
