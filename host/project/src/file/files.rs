//! Converts `[files]` to the storage that hosts serve, with its defaults. `telegraft dev` uses a folder instead of
//! production's bucket.

use std::{collections::BTreeMap, time::Duration};

use telegraft_ports::sizes::parse_size;
use telegraft_proto::{
    Selector,
    v1::{FileStorage, UploadMethod},
};
use telegraft_site::files;
use toml::{Spanned, Value};

use super::{
    keys::Files,
    project::{FileError, ProjectFile},
};

const DAY: Duration = Duration::from_hours(24);

impl ProjectFile {
    /// The full names of the methods that allow uploads, by their machines. `method` is as for [`Self::routes`].
    ///
    /// # Errors
    ///
    /// A method does not fit.
    pub fn upload_methods(
        &self,
        mut method: impl FnMut(&str, &str) -> Result<String, String>,
    ) -> Result<BTreeMap<String, String>, FileError> {
        let mut all = BTreeMap::new();
        for (key, name) in self.files.iter().flat_map(|keys| &keys.get_ref().allow) {
            let mut with_modules = self.machines.iter().filter(|(_, machines)| machines.module.is_some());
            let full = match with_modules.find(|(owner, _)| Selector(owner.get_ref()).covers(key.get_ref())) {
                Some((owner, _)) => method(owner.get_ref(), name),
                None => Err("it is not among the project's machines".to_owned()),
            };
            let full = full.map_err(|why| self.error(key.span(), format!("uploads to {key}: {why}")))?;
            all.insert(key.get_ref().clone(), full);
        }
        Ok(all)
    }

    /// Checks `[files]`, and that a `secret` which it names exists and may be sent to the bucket's endpoint.
    pub(super) fn check_files(&self) -> Result<(), FileError> {
        let methods = self.upload_methods(|_, _| Ok("a.A/B".to_owned()))?;
        let Some((keys, storage)) = self.files.as_ref().zip(self.file_storage(&methods, self.is_for_dev)?) else {
            return Ok(());
        };
        files::check(&storage, &self.machine_names()).map_err(|why| self.error(keys.span(), why))?;
        let FileStorage { bucket, secret, endpoint, .. } = &storage;
        if bucket.is_empty() || secret.is_empty() {
            return Ok(());
        }
        let mut secrets = self.machines.values().flat_map(|machines| &machines.secrets);
        let why = if let Some((_, found)) = secrets.find(|(name, _)| name.get_ref() == secret) {
            let bound = self.patterns(&found.destinations)?;
            if bound.is_empty() || bound.iter().any(|pattern| (self.rules.covers)(pattern, endpoint)) {
                return Ok(());
            }
            format!(
                "[files]: the bucket is at {endpoint}: add that to the `destinations` of the secret {secret} and of its machines"
            )
        } else {
            format!("[files]: no machines have the secret {secret}: add it to their `secrets`, bound to {endpoint}")
        };
        Err(self.error(keys.span(), why))
    }

    /// Whether a deployment uses a folder instead of the file's bucket. `telegraft dev` does, unless its environment
    /// names one.
    fn leaves_out_bucket(&self, for_dev: bool) -> bool {
        for_dev && !self.dev_has(&["files", "bucket"])
    }

    /// Whether a secret is that of a bucket which a deployment leaves out.
    pub(super) fn is_of_unused_bucket(&self, secret: &str, for_dev: bool) -> bool {
        self.files.as_ref().is_some_and(|keys| keys.get_ref().secret == secret) && self.leaves_out_bucket(for_dev)
    }

    /// The storage, with the result of [`Self::upload_methods`].
    pub(super) fn file_storage(
        &self,
        methods: &BTreeMap<String, String>,
        for_dev: bool,
    ) -> Result<Option<FileStorage>, FileError> {
        let Some(keys) = &self.files else { return Ok(None) };
        let storage = self.storage_of(keys.get_ref(), for_dev)?;
        let allow = methods.clone().into_iter().map(|(machines, method)| UploadMethod { machines, method });
        Ok(Some(FileStorage { allow: allow.collect(), ..storage }))
    }

    /// Turns the keys of `[files]` into the storage's description, with defaults for those that are missing. Files go
    /// to a folder if there is no bucket, or if `telegraft dev` (`for_dev`) leaves the bucket out.
    fn storage_of(&self, keys: &Files, for_dev: bool) -> Result<FileStorage, FileError> {
        let size = |given: &Option<Spanned<Value>>, default: u64| {
            let Some(given) = given else { return Ok(default) };
            let bytes = match given.get_ref() {
                Value::String(text) => parse_size(text),
                other => parse_size(&other.to_string()),
            };
            bytes.map_err(|why| self.error(given.span(), format!("[files]: {why}")))
        };
        let millis = |given: &Option<Spanned<String>>, default: Duration| {
            let time = given.as_ref().map_or(Ok(default), |given| {
                (self.rules.duration)(given.get_ref())
                    .map_err(|why| self.error(given.span(), format!("[files]: {why}")))
            });
            time.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
        };
        let mut storage = FileStorage {
            size_max: size(&keys.size_max, 100 << 20)?,
            quota: size(&keys.quota, 10 << 30)?,
            keep_deleted_ms: millis(&keys.keep_deleted, 7 * DAY)?,
            attach_within_ms: millis(&keys.attach_within, DAY)?,
            former_clusters: keys.former_clusters.clone(),
            ..FileStorage::default()
        };
        if keys.bucket.is_empty() || self.leaves_out_bucket(for_dev) {
            storage.folder = keys.folder.clone().or_else(|| for_dev.then(|| "uploads".to_owned())).unwrap_or_default();
            return Ok(storage);
        }
        let region = keys.region.as_deref().unwrap_or("us-east-1").to_owned();
        let endpoint = keys.endpoint.clone().unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let [bucket, endpoint] = [&keys.bucket, &endpoint].map(|url| url.trim_end_matches('/').to_owned());
        let secret_variable = keys.secret_variable.clone().unwrap_or_default();
        Ok(FileStorage { bucket, endpoint, region, secret: keys.secret.clone(), secret_variable, ..storage })
    }
}
