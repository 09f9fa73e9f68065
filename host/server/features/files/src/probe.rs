//! Tries the storage of a deployment that has not begun: whether it takes the project's key, and whether it has the
//! files that links now lead to. The files are a sample, because a complete listing can take hours.

use anyhow::{Context as _, Result};
use telegraft_directory::Rules;
use telegraft_object_store::{Location, streams};
use telegraft_proto::v1::Project;
use telegraft_server_member::host::state::HostState;
use telegraft_site::files::{FileId, MissingFile, describe_place};

use crate::{
    state::Files,
    storage::{self, list_names, split_origin, storage_of},
};

/// The name of the object that shows whether a bucket can be written.
const PROBE_NAME: &str = "_probe";
/// Maximum number of machines whose files are compared, and of each one's files.
const SAMPLED_MACHINES_MAX: usize = 20;
const SAMPLED_FILES_MAX: usize = 100;

/// One trial of a storage.
pub struct StorageProbe<'a> {
    /// The feature.
    pub files: &'a Files,
    /// This host.
    pub host: &'a HostState,
    /// The secrets that the cluster would have after the deployment.
    pub rules: &'a Rules,
    /// The project as hosts serve it now.
    pub served: &'a Project,
    /// The project after the deployment.
    pub wanted: &'a Project,
    /// Whether an empty object may be written and removed.
    pub may_write: bool,
}

impl StorageProbe<'_> {
    /// Makes the requests. The caller limits their time.
    ///
    /// # Errors
    ///
    /// Says why uploads or links would fail.
    pub async fn run(&self) -> Result<()> {
        let wanted = self.open(self.wanted).await?;
        if matches!(wanted, Location::Bucket(_)) {
            list_names(&wanted, 1, Some).await?;
            if self.may_write {
                storage::put(&wanted, PROBE_NAME, Vec::new()).await?;
                // A bucket that locks its objects refuses this, and serves files all the same.
                let _ = wanted.remove(PROBE_NAME).await;
            }
        }
        let Some(served_place) = storage_of(self.served).map(describe_place) else { return Ok(()) };
        if storage_of(self.wanted).is_some_and(|storage| describe_place(storage) == served_place) {
            return Ok(());
        }
        let sample = self.sample_served_files().await;
        for sampled in sample.with_context(|| format!("it cannot be compared with {served_place}"))? {
            let is_sampled = |name: String| sampled.ids.contains(&name).then_some(name);
            let copied = list_names(&wanted.within(&sampled.origin), sampled.ids.len(), is_sampled).await?;
            if let Some(missing) = sampled.ids.iter().find(|id| !copied.contains(id)) {
                let name = format!("{}/{}/{missing}", self.wanted.name, sampled.origin);
                return Err(MissingFile { name, served_place }.into());
            }
        }
        Ok(())
    }

    /// A project's part of its storage.
    async fn open(&self, project: &Project) -> Result<Location> {
        Ok(storage::open(self.files, self.host, self.rules, project).await?.within(&project.name))
    }

    async fn sample_served_files(&self) -> Result<Vec<SampledFiles>> {
        let served = self.open(self.served).await?;
        if streams::is_missing(&served).await? {
            return Ok(Vec::new());
        }
        let origins = served.list_children().await?.into_iter().filter(|name| split_origin(name).is_some());
        let origins: Vec<String> = origins.take(SAMPLED_MACHINES_MAX).collect();
        let mut sample = Vec::new();
        for origin in origins {
            // Ids are random, so the first ones are of any age.
            let ids = list_names(&served.within(&origin), SAMPLED_FILES_MAX, name_of_file).await?;
            sample.push(SampledFiles { origin, ids });
        }
        Ok(sample)
    }
}

/// Some of the files that were uploaded to one machine.
struct SampledFiles {
    origin: String,
    ids: Vec<String>,
}

/// The name of an object, unless that is a draft.
fn name_of_file(name: String) -> Option<String> {
    FileId::parse(&name).is_some().then_some(name)
}
