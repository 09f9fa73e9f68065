//! The one list of what this host knows to be wrong. Its status, its metrics and the console all derive from it.
//!
//! | file | owns |
//! |---|---|
//! | `of_host`, `of_replica` | the conditions that no feature and no controller reports |
//! | `trends` | those that only show over minutes |
//! | `onsets` | since when each condition holds |
//! | `report` | the form of one condition in the list |
//! | `watch` | the controller that looks while nobody asks |

mod of_host;
mod of_replica;
mod onsets;
mod report;
pub(crate) mod trends;
pub(crate) mod watch;

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc, time::SystemTime};

use parking_lot::Mutex;
use telegraft_conditions::Margin;
use telegraft_proto::v1::CheckedBackups;
use telegraft_server_cluster::machines::{Machine, Machines, problems::ReportScope};

use self::onsets::Onsets;
pub(crate) use self::report::{Reported, Source};

static ONSETS: Mutex<Onsets> = Mutex::new(Onsets::new());

/// What this host knows to be wrong now.
pub(crate) struct Conditions {
    /// The most severe first. Each has the time since when it holds.
    pub list: Vec<Reported>,
    /// How many more failures the cluster can take. `None` until this host knows the cluster's machines.
    pub margin: Option<Margin>,
    /// Up to which moments machines can be restored. `None` if this host writes no backups.
    pub checked_backups: Option<CheckedBackups>,
}

impl Conditions {
    /// Finds the conditions of this host, of the cluster, and of the `examined` machines. Its cost grows with their
    /// number.
    pub fn collect(machines: &Machines, examined: &[Arc<Machine>]) -> Self {
        let mut list = Vec::new();
        list.extend(Reported::all(of_host::conditions(machines), Source::Check, None));
        let of_features = machines.problems(ReportScope::Host);
        list.extend(Reported::all(of_features.conditions, Source::Feature, None));
        if machines.directory.replica.group.leads() {
            list.extend(Reported::all(machines.problems(ReportScope::Cluster).conditions, Source::Feature, None));
        }
        list.extend(Reported::all(machines.controllers.conditions(), Source::Feature, None));

        let host = &machines.host;
        for (group, why) in machines.running.start_failures() {
            list.extend(Reported::all(vec![of_replica::start_failure(host, group, &why)], Source::Check, Some(group)));
        }
        for machine in examined {
            let group = Some(machine.group.id);
            list.extend(Reported::all(of_replica::conditions(machine), Source::Check, group));
            if machine.group.leads() {
                let of_features = machines.problems(ReportScope::Machine(machine)).conditions;
                list.extend(Reported::all(of_features, Source::Feature, group));
            }
        }

        let examined_groups: BTreeSet<u64> = examined.iter().map(|machine| machine.group.id).collect();
        let is_unexamined = |group| !examined_groups.contains(&group) && machines.running.by_group(group).is_some();
        ONSETS.lock().date(&mut list, is_unexamined, SystemTime::now());
        list.sort_by_key(|reported| Reverse(reported.condition.kind.severity));
        Self { list, margin: of_features.margin, checked_backups: of_features.checked_backups }
    }
}
