//! A host boots without its disk and is replaced, and then the disk is mounted. Renaming the two folders has the effect
//! of a mount: open files stay, and paths lead to the disk.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Result, ensure};

use super::{
    episode::Episode,
    hosts::{data, output},
    idlers::Idlers,
    operations::Operations,
    operator::Operator,
};

/// A host looks at the path of its data folder twice a second, and then needs a moment to stop.
const STOP_TIME_MAX: Duration = Duration::from_secs(20);

/// The host must stop without changing the disk, and the command that it prints must make it a member again.
pub async fn play(episode: &Episode<'_>, operator: &Operator, operations: &Operations, idlers: &Idlers) -> Result<()> {
    let Episode { stage, hosts, cast, .. } = episode;
    let host = cast.subject;
    let disk = data(host).with_file_name("late-disk");
    let hidden = data(host).with_file_name("hidden");
    idlers.create(episode, operator).await?;
    let first_id = operator.ids().await?[&host];

    hosts.kill(host)?;
    fs::rename(data(host), &disk)?;
    hosts.wipe(host)?;
    episode.during_fault(async { hosts.run(host) }).await??;
    operations.retire(host, first_id, "replace").await?;
    operator.until_healthy().await?;
    operator.settled_voters().await?;
    idlers.write_all(episode).await?;

    stage.note(format_args!("the disk of host {host} is mounted"));
    let on_disk = stored_files(&disk)?;
    hosts.allow_to_end(host);
    fs::rename(data(host), &hidden)?;
    fs::rename(&disk, data(host))?;
    let has_stopped = async || {
        let output = output(host)?;
        let last_line = output.lines().last().unwrap_or_default();
        ensure!(last_line.contains("the host stopped") && last_line.contains("host repair --replace"), "{last_line}");
        Ok(())
    };
    stage.within(STOP_TIME_MAX, "a host keeps running under a disk that was mounted late", has_stopped).await?;
    hosts.take_out(host)?;
    ensure!(stored_files(&data(host))? == on_disk, "host {host} has changed a disk that it had not locked");
    idlers.write_all(episode).await?;

    operator.insist(&format!("host repair --replace --yes --data-dir {}", data(host).display())).await?;
    hosts.bring_back(host)?;
    operator.until_healthy().await?;
    operator.settled_voters().await?;
    // Otherwise the host would need an operator after the next damage to its log.
    fs::remove_dir_all(data(host).join(format!("replaced-{first_id}")))?;
    fs::remove_dir_all(hidden)?;
    idlers.check(episode).await
}

/// The content of the files in a data folder, by their paths within it. Leaves out the compiled modules, which the
/// world supplies.
fn stored_files(data_dir: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    let mut unlisted = ["log", "directory", "machines"].map(|name| data_dir.join(name)).to_vec();
    while let Some(folder) = unlisted.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.is_dir() {
                unlisted.push(path);
            } else {
                files.insert(path.strip_prefix(data_dir)?.display().to_string(), fs::read(&path)?);
            }
        }
    }
    Ok(files)
}
