//! A project's bucket or folder. Hosts reach a bucket with the project's key for it, which no module can use.
//!
//! | name | what |
//! |---|---|
//! | `PROJECT/ORIGIN/ID` | a file that was uploaded to the machine of this origin. It never changes |
//! | `PROJECT/ORIGIN/ID.part` | its draft |
//! | `PROJECT/_claims/ORIGIN-CLAIMANT` | the ids of the origin's files that a restored machine needs: sorted, 16 bytes each, big-endian |
//! | `PROJECT/_leases/CLUSTER-TIME` | empty. The claims of this cluster's machines expire at this microsecond |
//! | `PROJECT/_borrowed/OTHER` | empty. Machines of the project have had claims in the project `OTHER` |
//! | `PROJECT/_probe` | empty. A deployment writes and removes it, to try the bucket |
//! | `PROJECT/_dropped/ORIGIN-TIME` | empty. Since this microsecond, neither the machine nor a backup of it has been seen |

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::TryStreamExt as _;
use telegraft_config::settings::TEST_USERS_FILE;
use telegraft_directory::Rules;
use telegraft_object_store::{
    BucketAccess, Location,
    streams::{self, Writer},
};
use telegraft_ports::anchor;
use telegraft_proto::v1::{FileStorage, Project};
use telegraft_server_member::host::state::HostState;
use telegraft_server_outside::{addresses::Reach, client::Url, destinations::Pattern, keys::missing_key_message};
use telegraft_site::{
    credentials::Credential,
    files::{check, is_name},
};
use tokio::{task::block_in_place, time::timeout};

use crate::state::Files;

/// Time limit of one step in a storage, and of listing many files.
pub const STEP_TIMEOUT: Duration = Duration::from_mins(1);
pub const LIST_TIMEOUT: Duration = Duration::from_mins(10);
/// The end of a draft's name.
pub const DRAFT_SUFFIX: &str = ".part";

const ONE_HOST: &str = "a `folder` of files is for one host, and this cluster has several: name a `bucket`, or make `files` \
                        in the data folder of each host a link to one shared folder (docs/modules/files.md)";
pub const NO_KEY: &str = "links to files need a key: give all hosts the setting secrets.key_file";

/// Checks that this host's settings allow a storage.
///
/// # Errors
///
/// Says what to change.
pub fn check_host(host: &HostState, storage: &FileStorage) -> Result<(), &'static str> {
    if host.settings.secrets.key_file.as_os_str().is_empty() {
        return Err(NO_KEY);
    }
    if storage.bucket.is_empty() && shared_files_root(host).is_none() { Err(ONE_HOST) } else { Ok(()) }
}

/// The folder that has the `folder` of each project.
pub struct FilesRoot {
    path: PathBuf,
    /// Whether other hosts can see it: it is that of `telegraft dev`, or an operator has made it a symbolic link.
    pub is_shared: bool,
}

impl FilesRoot {
    pub fn of(host: &HostState) -> Self {
        block_in_place(|| {
            let data = host.settings.data_dir.as_path();
            let configured = anchor::name_of(data);
            let of_dev = configured.ancestors().nth(2).filter(|folder| folder.join(TEST_USERS_FILE).exists());
            let path = of_dev.unwrap_or(data).join("files");
            Self { is_shared: of_dev.is_some() || path.is_symlink(), path }
        })
    }

    /// Whether a project's folder has any object. Its objects are three levels below it.
    pub fn has_files(&self, folder: &str) -> bool {
        let entries = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
        let is_origin = |path: &PathBuf| path.file_name().and_then(|name| split_origin(name.to_str()?)).is_some();
        let origins = || entries(self.path.join(folder)).flat_map(entries).filter(is_origin);
        is_name(folder) && block_in_place(|| origins().flat_map(entries).next().is_some())
    }
}

/// The path of the [`FilesRoot`]. `None` unless all hosts see the same one.
fn shared_files_root(host: &HostState) -> Option<PathBuf> {
    let root = FilesRoot::of(host);
    (root.is_shared || host.directory.current().present_hosts().count() == 1).then_some(root.path)
}

/// The `[files]` that hosts serve.
pub fn storage_of(project: &Project) -> Option<&FileStorage> {
    project.current.as_ref()?.files.as_ref()
}

/// The settings of a project or of this host do not lead to a storage. Has the reason.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Unusable(anyhow::Error);

/// How this host reaches a storage.
pub enum Route<'p> {
    Folder(PathBuf),
    Bucket { storage: &'p FileStorage, url: Url, credentials: String },
}

/// Finds the way to a project's storage from the settings alone.
pub fn resolve<'p>(files: &Files, host: &HostState, rules: &Rules, project: &'p Project) -> Result<Route<'p>> {
    let storage = storage_of(project).context("it has no [files]")?;
    check(storage, &project.machines).map_err(|why| anyhow!(why))?;
    ensure!(is_name(&project.name), "its name cannot be that of a folder");
    let Some(credential) = Credential::of_bucket(storage, &project.machines) else {
        return Ok(Route::Folder(shared_files_root(host).context(ONE_HOST)?.join(&storage.folder)));
    };
    let url = Url::parse(&storage.endpoint)?;
    let secret = rules.credential(&project.name, &credential, |pattern| Pattern::split(pattern).matches(&url));
    let secret = secret.context("the cluster lacks the key of its bucket: set the key's variable, and deploy again")?;
    let credentials = files.keys.current().decrypt(secret).with_context(|| missing_key_message(secret))?;
    Ok(Route::Bucket { storage, url, credentials })
}

/// The storage of a project. Sends no request.
pub async fn open(files: &Files, host: &HostState, rules: &Rules, project: &Project) -> Result<Location> {
    match resolve(files, host, rules, project).map_err(Unusable)? {
        Route::Folder(folder) => Ok(Location::Folder(folder)),
        Route::Bucket { storage, url, credentials } => {
            // An admin of the cluster has chosen the endpoint, which may be in a private network.
            let client = files.client.pool_for(&url, Reach::Everything).await?;
            let access = BucketAccess {
                endpoint: &storage.endpoint,
                region: &storage.region,
                credentials: &credentials,
                client,
            };
            Location::with_access(&storage.bucket, access)
        }
    }
}

/// The project and the origin in the `location` of a row, which may come from any backup.
pub fn split_location(location: &str) -> Option<(&str, &str)> {
    location.split_once('/').filter(|(project, origin)| is_name(project) && split_origin(origin).is_some())
}

/// The cluster and the group of an origin.
pub fn split_origin(origin: &str) -> Option<(&str, u64)> {
    let (cluster, group) = origin.split_once('.')?;
    let is_cluster = cluster.len() == 8 && cluster.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_cluster.then_some(cluster).zip(group.parse().ok())
}

/// Ends a step that hangs.
pub async fn with_step_timeout<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(STEP_TIMEOUT, step).await.ok().context("the storage has not answered for a minute")?
}

/// What `pick` makes of the names in a location, which may be missing. Stops at `max` results.
pub async fn list_names<T>(location: &Location, max: usize, pick: impl Fn(String) -> Option<T>) -> Result<Vec<T>> {
    let mut all = with_step_timeout(streams::names(location)).await?;
    let mut picked = Vec::new();
    while picked.len() < max {
        let Some(name) = with_step_timeout(all.try_next()).await? else { break };
        picked.extend(pick(name));
    }
    Ok(picked)
}

/// Writes a file in one step. Two hosts may do so at once.
pub async fn put(location: &Location, name: &str, content: Vec<u8>) -> Result<()> {
    let draft = format!("{:x}{DRAFT_SUFFIX}", rand::random::<u64>());
    let writer = with_step_timeout(Writer::begin(location, name, &draft)).await?;
    with_step_timeout(writer.finish(content)).await
}

/// Removes a file, and what an interrupted upload has left of it.
pub async fn remove(location: &Location, id: &str) -> Result<()> {
    with_step_timeout(location.discard(&format!("{id}{DRAFT_SUFFIX}"))).await?;
    with_step_timeout(location.remove(id)).await
}
