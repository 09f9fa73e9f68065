//! Makes the verdict of a check known: in the location, and in the host's log.

use telegraft_object_store::{
    Location,
    verdict::{CHECKS_FOLDER, Verdict},
};
use telegraft_server_member::host::state::HostState;

use crate::{place::put_file, removal::tolerate_refusal};

/// Writes a verdict to the location, and removes the earlier ones on the same files.
pub(crate) async fn store_verdict(
    root: &Location,
    host: &HostState,
    origin: &str,
    verdict: &Verdict,
) -> anyhow::Result<()> {
    let place = Verdict::location(root, origin, &verdict.machine);
    root.within(CHECKS_FOLDER).create().await?;
    place.create().await?;
    let name = verdict.file_name();
    put_file(&place, host, &name, verdict.encode()?.into()).await?;
    remove_verdicts(&place, Some(&name)).await
}

/// Removes the verdicts in their `place`, except the one with the `kept_name`, as far as the location allows that.
pub(crate) async fn remove_verdicts(place: &Location, kept_name: Option<&str>) -> anyhow::Result<()> {
    let mut names: Vec<String> = place.list_after("").await?.into_iter().map(|file| file.name).collect();
    names.retain(|name| Some(name.as_str()) != kept_name);
    names.sort_unstable();
    for name in names {
        if tolerate_refusal(place.remove(&name).await, &mut None)?.is_none() {
            break;
        }
    }
    Ok(())
}

/// Logs the damage and the losses that a check has found, unless the `earlier` one has found the same.
pub(crate) fn log_new_damage(earlier: Option<&Verdict>, verdict: &Verdict) {
    let is_new = |name: &String| earlier.is_none_or(|earlier| !earlier.damaged.contains_key(name));
    if let Some((file, why)) = verdict.damaged.iter().find(|(name, _)| is_new(name)) {
        let count = verdict.damaged.len();
        tracing::error!(machine = verdict.machine, file, count, "a check has found damage in backups.folder: {why}");
    }
    let is_newly_lost = |name: &&String| earlier.is_none_or(|earlier| !earlier.lost_backups.contains(*name));
    if let Some(file) = verdict.lost_backups.iter().find(is_newly_lost) {
        let count = verdict.lost_backups.len();
        tracing::error!(machine = verdict.machine, file, count, "a former machine has lost a backup in backups.folder");
    }
}
