//! [`Timetable`]: the newest backup of each machine that this host looks after, and when to look at the machine again.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use telegraft_object_store::names::StoredBackup;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;

use crate::removal::RemovalPlan;

/// The machines whose backups this host writes, by group.
#[derive(Default)]
pub(crate) struct Timetable(Mutex<BTreeMap<u64, Appointment>>);

/// What this host knows of one machine's backups.
#[derive(Clone)]
pub(crate) struct Appointment {
    group: u64,
    /// The machine's name and the location's branch, for which all of this holds.
    pub name: String,
    pub branch: u64,
    /// Whether this host owns the machine. Otherwise it writes only the one backup that was requested.
    pub is_own: bool,
    /// The newest backup. `None` if there is none, or if the location must be asked.
    pub newest: Option<StoredBackup>,
    /// When the newest backup last had the machine's present state. Until that is known, when this host took the machine.
    current_at: SystemTime,
    /// `None` if the machine is due.
    pause: Option<(Instant, Duration)>,
    /// Number of requests for a backup. A step settles only those that came before it began.
    requests: u64,
    /// Number of attempts in a row that have failed. Later attempts try other ways.
    pub failed_attempts: u32,
    /// `None` until this host has seen the machine's files.
    pub removal: Option<RemovalPlan>,
}

impl Appointment {
    fn new(record: &MachineRecord, branch: u64, is_own: bool) -> Self {
        Self {
            group: record.group,
            name: record.name.clone(),
            branch,
            is_own,
            newest: None,
            current_at: SystemTime::now(),
            pause: None,
            requests: 0,
            failed_attempts: 0,
            removal: None,
        }
    }

    /// Whether it is time to look whether the machine needs a backup.
    pub(crate) fn is_look_due(&self) -> bool {
        self.pause.is_none_or(|(began_at, pause)| began_at.elapsed() >= pause)
    }

    fn request(&mut self) {
        self.requests += 1;
        self.pause = None;
        // The reason may be that the backups are gone.
        self.newest = None;
    }

    fn is_about(&self, name: &str, branch: u64) -> bool {
        self.name == name && self.branch == branch
    }
}

impl Timetable {
    /// Sets the machines that this host owns. New and renamed ones are due at once.
    pub(crate) fn set_machines<'a>(&self, own: impl Iterator<Item = &'a MachineRecord>, branch: u64) {
        let mut all = self.0.lock();
        let mut earlier = std::mem::take(&mut *all);
        for record in own {
            let known = earlier.remove(&record.group).filter(|known| known.is_about(&record.name, branch));
            let appointment = known.unwrap_or_else(|| Appointment::new(record, branch, true));
            all.insert(record.group, Appointment { is_own: true, ..appointment });
        }
        all.extend(
            earlier.into_iter().filter(|(_, other)| !other.is_own && other.pause.is_none() && other.branch == branch),
        );
    }

    /// Makes a machine due, whoever owns it.
    pub(crate) fn request(&self, record: &MachineRecord, branch: u64) {
        let mut all = self.0.lock();
        all.entry(record.group).or_insert_with(|| Appointment::new(record, branch, false)).request();
    }

    /// Makes all machines due that this host looks after.
    pub(crate) fn request_all(&self) {
        self.0.lock().values_mut().for_each(Appointment::request);
    }

    /// Forgets the requests of machines that no longer exist.
    pub(crate) fn forget_requests_unless(&self, exists: impl Fn(u64) -> bool) {
        self.0.lock().retain(|group, appointment| appointment.is_own || exists(*group));
    }

    /// The machines that need a step.
    pub(crate) fn due_groups(&self) -> Vec<u64> {
        let is_due = |appointment: &&Appointment| {
            appointment.is_look_due() || appointment.removal.as_ref().is_some_and(RemovalPlan::is_due)
        };
        self.0.lock().values().filter(is_due).map(|appointment| appointment.group).collect()
    }

    /// What is known of a machine when its step begins.
    pub(crate) fn begin(&self, group: u64) -> Option<Appointment> {
        self.0.lock().get(&group).cloned()
    }

    /// Ends the step that has `begun`: the `newest` backup had the machine's state at the time `current_at`.
    pub(crate) fn settle(&self, begun: &Appointment, current_at: SystemTime, newest: StoredBackup, pause: Duration) {
        let mut all = self.0.lock();
        let Some(appointment) = all.get_mut(&begun.group).filter(|now| now.is_about(&begun.name, begun.branch)) else {
            return;
        };
        appointment.current_at = current_at;
        appointment.failed_attempts = 0;
        if appointment.requests == begun.requests {
            appointment.newest = Some(newest);
            appointment.pause = Some((Instant::now(), pause));
        }
    }

    /// Records what is left to remove of the machine whose step has `begun`.
    pub(crate) fn plan_removal(&self, begun: &Appointment, plan: RemovalPlan) {
        if let Some(appointment) = self.0.lock().get_mut(&begun.group)
            && appointment.is_about(&begun.name, begun.branch)
        {
            appointment.removal = Some(plan);
        }
    }

    /// The name of a machine's newest backup, if that is known.
    pub(crate) fn newest_name(&self, group: u64) -> Option<String> {
        self.0.lock().get(&group)?.newest.as_ref().map(StoredBackup::name)
    }

    /// The lowest index of a machine's backups after the last removal, if that is known.
    pub(crate) fn oldest_index(&self, group: u64) -> Option<Index> {
        self.0.lock().get(&group)?.removal.as_ref()?.oldest_index
    }

    /// Why the location has refused to remove files, for each machine for which it has.
    pub(crate) fn refusals(&self) -> Vec<String> {
        self.0.lock().values().filter_map(|appointment| appointment.removal.as_ref()?.refusal.clone()).collect()
    }

    /// Records when the newest backup was taken, so that its age is right even if the next one fails.
    pub(crate) fn note_backup(&self, group: u64, taken_at: SystemTime) {
        if let Some(appointment) = self.0.lock().get_mut(&group)
            && appointment.newest.is_none()
            && appointment.requests == 0
        {
            appointment.current_at = taken_at;
        }
    }

    /// Counts a failed attempt.
    pub(crate) fn note_failure(&self, group: u64) {
        if let Some(appointment) = self.0.lock().get_mut(&group) {
            appointment.failed_attempts = appointment.failed_attempts.saturating_add(1);
        }
    }

    /// The machine with the most outdated backup, and when that backup last had its present state.
    pub(crate) fn most_outdated(&self) -> Option<(String, SystemTime)> {
        let all = self.0.lock();
        let oldest = all.values().min_by_key(|appointment| appointment.current_at)?;
        Some((oldest.name.clone(), oldest.current_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    fn record(group: u64, name: &str) -> MachineRecord {
        MachineRecord { group, name: name.to_owned(), ..MachineRecord::default() }
    }

    fn settle(timetable: &Timetable, begun: &Appointment) {
        let backup = StoredBackup { taken_at: SystemTime::now(), origin: "a.1".to_owned(), index: 5 };
        timetable.settle(begun, backup.taken_at, backup, HOUR);
    }

    #[test]
    fn a_request_during_a_step_or_a_new_name_makes_a_machine_due_again() {
        let timetable = Timetable::default();
        let shop = record(1, "shop");
        timetable.set_machines([&shop].into_iter(), 0);
        let begun = timetable.begin(1).unwrap();
        timetable.request(&shop, 0);
        settle(&timetable, &begun);
        assert_eq!(timetable.due_groups(), [1]);
        settle(&timetable, &timetable.begin(1).unwrap());
        timetable.set_machines([&shop].into_iter(), 0);
        assert!(timetable.due_groups().is_empty());
        timetable.set_machines([&record(1, "store")].into_iter(), 0);
        assert_eq!(timetable.due_groups(), [1]);
    }

    #[test]
    fn the_machine_of_another_host_is_kept_only_until_its_requested_backup_exists() {
        let timetable = Timetable::default();
        timetable.request(&record(2, "shop"), 0);
        timetable.set_machines(std::iter::empty(), 0);
        assert_eq!(timetable.due_groups(), [2]);
        settle(&timetable, &timetable.begin(2).unwrap());
        timetable.set_machines(std::iter::empty(), 0);
        assert!(timetable.most_outdated().is_none());
    }
}
