//! `telegraft audit`: prints the audit log.

use clap::Args;
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Target,
    failure::Failure,
    output::{Output, number_cell},
    streams::stderr_line,
};
use telegraft_directory::AUDIT_OUTCOME_DONE;
use telegraft_proto::v1::{AuditEntry, GetAuditLog, GetIdentity};

use super::time_text;

/// Number of records that one call fetches.
const PAGE_SIZE: u32 = 1_000;

/// `telegraft audit`
#[derive(Args, Debug)]
pub struct AuditArgs {
    /// Show this many of the newest records
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=i64::from(PAGE_SIZE)))]
    last: u32,
    /// Show all records after the one with this number instead; 0 for all that are kept
    #[arg(long, value_name = "NUMBER", conflicts_with = "last")]
    after: Option<u64>,
}

/// Runs `audit`. With `--json`, prints one record per line, so that an export can be appended to a file.
pub async fn run(target: &Target, args: &AuditArgs, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let mut after = args.after;
    let mut entries = Vec::<AuditEntry>::new();
    loop {
        let request =
            connection.request(GetAuditLog { after, limit: if after.is_some() { PAGE_SIZE } else { args.last } });
        let page = connection.access().audit(request).await;
        let page = page
            .map_err(|status| Failure::from_read_status("the audit log was not read", &status))?
            .into_inner()
            .entries;
        // `--last` needs one page. `--after` continues behind each full page.
        let has_more = after.is_some() && page.len() == PAGE_SIZE as usize;
        after = if has_more { page.last().map(|last| last.number) } else { None };
        entries.extend(page);
        if after.is_none() {
            break;
        }
    }
    // Records are numbered without gaps, so the last number shows how many should have come.
    if let Some((after, last)) = args.after.zip(entries.last())
        && let missing @ 1.. = last.number.saturating_sub(after).saturating_sub(entries.len() as u64)
    {
        stderr_line(format_args!("warning: {missing} of the records after {after} are no longer kept"));
    }
    if output.json {
        entries.iter().for_each(|entry| output.line(&entry_json(entry).to_string()));
    } else if entries.is_empty() {
        output.line("there are no records");
    } else {
        print_table(&entries, output);
    }
    if connection.access().who_am_i(connection.request(GetIdentity {})).await.is_ok_and(|me| me.get_ref().open) {
        stderr_line(
            "note: this host is open (access.required is not set), so it does not record what anonymous callers do to modules, \
             limits and alarms. `telegraft machine history` lists activations and limits; docs/operating/access.md says how to require access",
        );
    }
    Ok(())
}

fn entry_json(entry: &AuditEntry) -> Value {
    let AuditEntry { number, time_us, principal, proof, address, action, target, detail, outcome } = entry;
    json!({
        "number": number, "time": time_text(*time_us), "principal": principal, "proof": proof, "address": address,
        "action": action, "target": target, "detail": detail, "outcome": outcome,
    })
}

/// Prints entries of the audit log for people. An entry without a proof of identity is shown as an anonymous caller's
/// if it has an address, and otherwise as a host's own action.
fn print_table(entries: &[AuditEntry], output: Output) {
    let mut table = output.table(&["number", "time", "who", "from", "action", "target", "outcome", "detail"]);
    for entry in entries {
        let who = match (entry.proof.as_str(), entry.address.as_str()) {
            ("", "") => "a host".to_owned(),
            ("", _) => "anonymous".to_owned(),
            (proof, _) => format!("{} ({proof})", entry.principal),
        };
        let outcome =
            if entry.outcome == AUDIT_OUTCOME_DONE { output.good(&entry.outcome) } else { output.bad(&entry.outcome) };
        let first_cells =
            [number_cell(entry.number), Cell::new(time_text(entry.time_us)), Cell::new(who), Cell::new(&entry.address)];
        table.add_row(first_cells.into_iter().chain([
            Cell::new(&entry.action),
            Cell::new(&entry.target),
            outcome,
            Cell::new(&entry.detail),
        ]));
    }
    output.print_table(&table);
}
