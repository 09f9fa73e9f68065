//! Whether backups and segments share their data. Jobs may copy or expire single files of a location that an earlier
//! release has written, so that keeps whole files until the operator says otherwise. A file in the location records the
//! decision.

use telegraft_directory::ClusterFeature;
use telegraft_object_store::{
    Location,
    names::{StoredBackup, is_machine_folder, records_location},
    shared::has_recipe,
};
use telegraft_server_member::host::state::HostState;

use crate::{place::put_file, state::Backups};

/// The names of that file. If both are there, the first one counts.
const SHARED_MARKER: &str = "shared-files";
const WHOLE_MARKER: &str = "whole-files";
/// Number of machines without a recipe at which the search for one ends. All backups and segments wait for it.
const WHOLE_FOLDERS_MAX: u32 = 32;

/// Whether this host's next backup or segment shares its data. Must be asked before each, at any feature level: the
/// first backups of a new cluster would otherwise count as those of an earlier release.
pub async fn shares_data(backups: &Backups, host: &HostState) -> anyhow::Result<bool> {
    let Some(location) = &backups.root else { return Ok(false) };
    if backups.settings.whole_files == Some(true) {
        return Ok(false);
    }
    let shares =
        *backups.shares.get_or_try_init(|| Box::pin(decide(location, host, backups.settings.whole_files))).await?;
    Ok(shares && host.directory.current().supports(ClusterFeature::ChunkedStates))
}

/// Decides whether the location gets shared files, and records that there. The setting `whole_files = false` comes
/// first, then an earlier decision, and then what the location already contains.
async fn decide(location: &Location, host: &HostState, whole_files: Option<bool>) -> anyhow::Result<bool> {
    let place = records_location(location);
    let mut found = recorded_decision(&place).await?;
    let shares = if whole_files == Some(false) {
        true
    } else if let Some(shares) = found {
        shares
    } else {
        let may_share = is_new_or_shared(location).await?;
        // The backups that were found may be those of a host that has decided meanwhile, so its decision is read again.
        found = recorded_decision(&place).await?;
        found.unwrap_or(may_share)
    };
    if found != Some(shares) {
        place.create().await?;
        put_file(
            &place,
            host,
            if shares { SHARED_MARKER } else { WHOLE_MARKER },
            "See the setting backups.whole_files.\n".into(),
        )
        .await?;
    }
    if !shares {
        tracing::info!(
            "backups.folder keeps getting whole files, like its earlier ones. With backups.whole_files = false, only \
             changes are uploaded; see docs/operating/point-in-time.md"
        );
    }
    Ok(shares)
}

/// The decision that the location records: `true` for shared files, and `None` if there is none.
async fn recorded_decision(place: &Location) -> anyhow::Result<Option<bool>> {
    let listed = place.list_after("s").await?;
    let has = |name: &str| listed.iter().any(|file| file.name == name);
    Ok((has(SHARED_MARKER) || has(WHOLE_MARKER)).then(|| has(SHARED_MARKER)))
}

/// Whether the location has no backup of any cluster, or has recipes: then it has only lost the file with the decision.
async fn is_new_or_shared(location: &Location) -> anyhow::Result<bool> {
    let mut whole = 0;
    for folder in location.list_possible_children().await?.into_iter().filter(|folder| is_machine_folder(folder)) {
        let place = location.within(&folder);
        match place.list().await {
            Ok(listed) => {
                let newest = listed
                    .into_iter()
                    .map(|file| file.name)
                    .filter(|name| StoredBackup::from_name(name).is_some())
                    .max();
                let Some(newest) = newest else { continue };
                if async { has_recipe(&place.read(&newest).await?).await }.await.unwrap_or(false) {
                    return Ok(true);
                }
            }
            Err(_) if folder == "lost+found" => continue,
            Err(error) if matches!(location, Location::Bucket(_)) => return Err(error),
            // A folder that stays unreadable must not prevent the backups in others.
            Err(_) => {}
        }
        whole += 1;
        if whole == WHOLE_FOLDERS_MAX {
            break;
        }
    }
    Ok(whole == 0)
}
