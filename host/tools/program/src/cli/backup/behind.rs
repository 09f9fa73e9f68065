//! Names the restored machines whose templates have another module, as after a backup from before a rollout.

use telegraft_cli_base::{connect::Connection, output::short_digest, streams::stderr_line};
use telegraft_proto::{
    Selector,
    v1::{ListTemplates, MachineInfo},
};

use crate::cli::details::details;

/// Number of machines that are named.
const NAMED_MAX: usize = 10;

/// Prints a note for each of these machines, unless the caller may not list the templates.
pub async fn note(connection: &Connection, restored: &[MachineInfo]) {
    let Ok(listed) = connection.templates().list(connection.request(ListTemplates {})).await else { return };
    let templates = listed.into_inner().templates;
    let wanted = |name: &str| {
        let covering = templates.iter().filter(|one| name.starts_with(Selector(&one.machines).stem()));
        covering.filter_map(|one| Some((&one.machines, one.module.as_ref()?))).max_by_key(|(prefix, _)| prefix.len())
    };
    let covered: Vec<_> = restored.iter().filter(|machine| wanted(&machine.name).is_some()).cloned().collect();
    let details = details(connection, &covered).await;
    let mut behind = covered.iter().filter_map(|MachineInfo { name, .. }| {
        let (prefix, wanted) = wanted(name)?;
        let own = details.get(name)?.module.as_ref()?;
        (own.digest != wanted.digest).then_some((name, prefix, own, wanted))
    });
    for (name, prefix, own, wanted) in behind.by_ref().take(NAMED_MAX) {
        stderr_line(format_args!(
            "note: {name} has the module of its backup ({}), but the template of {prefix} has {}. To change that, activate or \
             roll out that module again",
            short_digest(&own.digest),
            short_digest(&wanted.digest),
        ));
    }
    if let more @ 1.. = behind.count() {
        stderr_line(format_args!("note: the same holds for {more} more: see `telegraft machine list`"));
    }
}
