//! Puts an assessment into words. The answer has one line for each host and shortcoming, however many machines there
//! are.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_proto::v1::StopCheck;
use telegraft_raft::NodeId;

use super::assessment::{Assessment, Link, VoterShortcoming, WeakGroup};

/// Maximum number of machines that a line names.
const NAMES_MAX: usize = 3;

/// Whether the host `leaving` may stop, or without an id any one host.
pub fn describe_assessment(assessment: &Assessment, leaving: Option<NodeId>) -> StopCheck {
    let is_blocking = |group: &&WeakGroup| match leaving {
        Some(id) => group.needed_hosts.contains(&id),
        None => !group.needed_hosts.is_empty(),
    };
    let blocking: Vec<&WeakGroup> = assessment.weak_groups.iter().filter(is_blocking).collect();
    let mut obstacles = describe_shortcomings(blocking.iter().copied());
    let broken_links: BTreeSet<Link> = blocking.iter().flat_map(|group| &group.broken_links).copied().collect();
    for (one, other) in broken_links {
        obstacles.push(format!("hosts {one} and {other} cannot reach each other"));
    }

    let is_concerned = |group: &&WeakGroup| leaving.is_none_or(|id| group.voters.contains(&id));
    let pausing: Vec<&WeakGroup> =
        assessment.weak_groups.iter().filter(|group| group.lacks_redundancy()).filter(is_concerned).collect();
    if pausing.iter().any(|group| group.voters.len() > 1) {
        for id in &assessment.vacancies {
            obstacles.push(format!("host {id} was replaced, and no new host has taken its votes yet"));
        }
    }

    let mut notes = Vec::new();
    if !pausing.is_empty() {
        let names: Vec<&str> = pausing.iter().map(|group| &*group.name).collect();
        notes.push(format!(
            "with fewer than three voters, a machine pauses while one of its hosts is stopped: {}",
            format_names(&names)
        ));
    }
    for id in &assessment.older_hosts {
        notes.push(format!("host {id} runs an older version, which reports less: also check `telegraft status`"));
    }
    StopCheck { may_stop: obstacles.is_empty(), obstacles, notes }
}

/// One line for each host and shortcoming, with the groups that it concerns.
fn describe_shortcomings<'a>(groups: impl Iterator<Item = &'a WeakGroup>) -> Vec<String> {
    let mut names = BTreeMap::<(NodeId, VoterShortcoming), Vec<&str>>::new();
    for group in groups {
        for (id, shortcoming) in &group.shortcomings {
            names.entry((*id, *shortcoming)).or_default().push(&group.name);
        }
    }
    names.into_iter().map(|((id, shortcoming), names)| describe(id, shortcoming, &names)).collect()
}

/// Says which shortcoming a host has in the groups with these names.
pub fn describe(id: NodeId, shortcoming: VoterShortcoming, names: &[&str]) -> String {
    let names = format_names(names);
    match shortcoming {
        VoterShortcoming::Silent => format!("host {id} does not answer, and is a voter of {names}"),
        VoterShortcoming::Stopping => format!("host {id} is stopping, and is a voter of {names}"),
        VoterShortcoming::DiskStalled => format!("host {id} has a stalled disk, and is a voter of {names}"),
        VoterShortcoming::DiskFull => {
            format!("host {id} has less disk space than disk.free_min, and is a voter of {names}")
        }
        VoterShortcoming::Starting => format!("host {id} has not started {names} yet"),
        VoterShortcoming::CannotStart => format!("host {id} cannot start {names}: see `telegraft status`"),
        VoterShortcoming::Halted => format!("host {id} does not serve {names}: see `telegraft status`"),
        VoterShortcoming::ChangesEngine => format!("host {id} is still moving {names} to its version of Telegraft"),
        VoterShortcoming::NoVote => format!("host {id} does not vote for {names} yet"),
        VoterShortcoming::NoLeader => format!("host {id} knows no leader of {names}"),
        VoterShortcoming::Behind => format!("host {id} has not caught up with {names} yet"),
    }
}

/// The first names, and the number of the others.
fn format_names(names: &[&str]) -> String {
    let first_names = names.iter().take(NAMES_MAX).copied().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => first_names,
        more => format!("{first_names} and {more} more"),
    }
}
