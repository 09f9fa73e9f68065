//! After a restore, names the machines whose module differs from that of their template. That happens if the backup is
//! from before a rollout.

use telegraft_cli_base::{connect::Connection, output::short_digest, streams::stderr_line};
use telegraft_proto::{
    Selector,
    v1::{ListTemplates, MachineInfo},
};

use crate::cli::machine_details::fetch_details;

/// Number of machines that are named.
const NAMED_MAX: usize = 10;

/// Prints a note for each of the `restored` machines whose template has another module. Prints nothing if the caller
/// may not list the templates.
pub async fn print_notes(connection: &Connection, restored: &[MachineInfo]) {
    let Ok(listed) = connection.templates().list(connection.request(ListTemplates {})).await else { return };
    let templates = listed.into_inner().templates;
    // A machine gets the module of the template with the longest prefix that has one.
    let wanted = |name: &str| {
        let covering = templates.iter().filter(|one| name.starts_with(Selector(&one.machines).stem()));
        covering.filter_map(|one| Some((&one.machines, one.module.as_ref()?))).max_by_key(|(prefix, _)| prefix.len())
    };
    let covered: Vec<_> = restored.iter().filter(|machine| wanted(&machine.name).is_some()).cloned().collect();
    let details = fetch_details(connection, &covered).await;
    let mut differing = covered.iter().filter_map(|MachineInfo { name, .. }| {
        let (prefix, wanted) = wanted(name)?;
        let active = details.get(name)?.module.as_ref()?;
        (active.digest != wanted.digest).then_some((name, prefix, active, wanted))
    });
    for (name, prefix, active, wanted) in differing.by_ref().take(NAMED_MAX) {
        stderr_line(format_args!(
            "note: {name} has the module of its backup ({}), but the template of {prefix} has {}. To change that, activate or \
             roll out that module again",
            short_digest(&active.digest),
            short_digest(&wanted.digest),
        ));
    }
    if let more @ 1.. = differing.count() {
        stderr_line(format_args!("note: the same holds for {more} more: see `telegraft machine list`"));
    }
}
