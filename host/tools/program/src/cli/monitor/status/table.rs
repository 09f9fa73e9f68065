//! What `telegraft status` prints for people: a row for each host, and the lines below them.

use std::collections::{BTreeMap, BTreeSet};

use comfy_table::Cell;
use telegraft_cli_base::output::{Output, format_count, number_cell, short_digest};
use telegraft_proto::v1::{HostStatus, Role};

use super::{
    backups::BackupSummary,
    finding::Finding,
    lines::Lines,
    margin,
    replies::{HostReply, machine_names},
    verdict::Verdict,
};

/// Lag, in entries, above which it is highlighted. A smaller lag is normal replication.
const LAG_NOTABLE: u64 = 1_000;

/// A role's name in the table and in `--json`.
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Unspecified => "?",
    }
}

/// Prints a table with a row for each host, unreachable ones last, and then the verdict's conditions and margin. `digest`
/// adds a column with the digest of each replica's state.
pub fn print(replies: &[HostReply], verdict: &Verdict, digest: bool, output: Output) {
    let mut headings =
        vec!["host", "client address", "role", "term", "commit", "applied", "lag", "verified", "module", "state"];
    if digest {
        headings.insert(9, "digest");
    }
    let mut table = output.table(&headings);
    let mut rows: Vec<&HostReply> = replies.iter().collect();
    rows.sort_by_key(|reply| reply.answer.as_ref().map_or(u64::MAX, |status| status.host_id));
    for reply in rows {
        let mut row = host_row(reply, verdict, output);
        if digest {
            let text = reply
                .machine(&verdict.shown.name)
                .map(|(_, machine)| short_digest(&machine.digest))
                .unwrap_or_default();
            row.insert(9, Cell::new(text));
        }
        table.add_row(row);
    }
    output.print_table(&table);
    let mut below = Lines::of(verdict).rows();
    below.extend(describe_machine_counts(replies));
    below.extend(verdict.backups.as_ref().map(BackupSummary::describe));
    below.extend(verdict.margin.as_ref().map(margin::describe));
    if !below.is_empty() {
        output.line(&format!("\n{}", below.join("\n")));
    }
}

/// The number of machines, and how many each host has and leads. `None` if there is only one machine.
fn describe_machine_counts(replies: &[HostReply]) -> Option<String> {
    let machines = machine_names(replies).collect::<BTreeSet<_>>().len() as u64;
    let of_host = |status: &HostStatus| {
        let led = status.machines.iter().filter(|machine| machine.role() == Role::Leader).count() as u64;
        (
            status.host_id,
            format!(
                "host {} leads {} of {}",
                status.host_id,
                format_count(led),
                format_count(status.machines.len() as u64)
            ),
        )
    };
    let members = replies.iter().filter_map(|reply| reply.answer.as_ref().ok()).filter(|status| status.host_id > 0);
    let hosts: Vec<String> = members.map(of_host).collect::<BTreeMap<_, _>>().into_values().collect();
    (machines > 1).then(|| format!("{} machines: {}", format_count(machines), hosts.join(", ")))
}

/// One host's row, about its replica of the verdict's machine. If the host has not answered or runs no such replica,
/// the replica's cells are empty, and the last cell says why.
pub fn host_row(reply: &HostReply, verdict: &Verdict, output: Output) -> Vec<Cell> {
    let empty = || Cell::new("");
    let status = match &reply.answer {
        Err(_) => {
            let listed = verdict.hosts.listed.get(&reply.address);
            let mut row =
                vec![listed.map_or_else(|| Cell::new("?"), |host| number_cell(host.id)), Cell::new(&reply.address)];
            row.extend((0..7).map(|_| empty()));
            row.push(match listed {
                Some(host) if host.is_drained => Cell::new("drained"),
                Some(host) if verdict.hosts.unchecked.contains(&host.id) => Cell::new("not checked"),
                _ => output.bad("unreachable"),
            });
            return row;
        }
        Ok(status) => status,
    };
    let Some((_, machine)) = reply.machine(&verdict.shown.name) else {
        let mut row = vec![number_cell(status.host_id), Cell::new(&status.client_address)];
        row.extend((0..7).map(|_| empty()));
        row.push(match status.host_id {
            0 => output.bad("not a member"),
            id if !status.waiting.is_empty() || verdict.shown.replicas.contains(&id) => output.bad("starting"),
            _ => Cell::new("no replica"),
        });
        return row;
    };
    let lag = verdict.shown.commit.saturating_sub(machine.applied_index);
    let role = role_name(machine.role());
    let module = machine.module.as_ref().map_or_else(
        || "none".to_owned(),
        |module| format!("{} {} ({})", module.name, module.version, short_digest(&module.digest)),
    );
    vec![
        number_cell(status.host_id),
        Cell::new(&status.client_address),
        if machine.role() == Role::Leader { output.good(role) } else { Cell::new(role) },
        number_cell(machine.term),
        number_cell(machine.commit_index),
        number_cell(machine.applied_index),
        if lag > LAG_NOTABLE { output.bad(format_count(lag)) } else { number_cell(lag) },
        number_cell(machine.verified_index),
        Cell::new(module),
        if machine.changes_engine {
            Cell::new("waits for upgrade")
        } else if !machine.halted.is_empty() {
            output.bad(if machine.role() == Role::Unspecified { "cannot start" } else { "halted" })
        } else if machine.leader_id == 0 {
            output.bad("no leader")
        } else if has_problem(verdict, status.host_id) {
            output.bad("see below")
        } else if status.draining {
            Cell::new("draining")
        } else {
            output.good("ok")
        },
    ]
}

/// Whether a line below the table names a problem of the host `id`, or of its replica of the shown machine.
fn has_problem(verdict: &Verdict, id: u64) -> bool {
    let concerns_row =
        |finding: &Finding| finding.subject_host() == Some(id) || finding.condition.machine == verdict.shown.name;
    let mut reported = verdict.findings.iter().filter(|finding| !finding.is_own && finding.reporters.contains(&id));
    reported.any(|finding| finding.fails_status() && concerns_row(finding))
}
