//! The rules for where a project keeps its files. Hosts build paths and URLs from these values.

use std::{error::Error, fmt};

use telegraft_proto::v1::FileStorage;

/// Maximum size of a file, in GiB. S3 takes 10,000 parts.
const SIZE_GIB_MAX: u64 = 32;
/// The range of the times, in milliseconds: from a second to ten years.
const TIMES_MS: std::ops::RangeInclusive<u64> = 1_000..=3_653 * 86_400_000;

/// A new storage lacks a file of the served one, so links to that file would break.
#[derive(Debug)]
pub struct MissingFile {
    /// The name of its object.
    pub name: String,
    /// The served storage, as [`describe_place`] has it.
    pub served_place: String,
}

impl fmt::Display for MissingFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "it lacks {}: first copy all files from {}", self.name, self.served_place)
    }
}

impl Error for MissingFile {}

/// Whether a text is safe as one part of a path or a URL.
#[must_use]
pub fn is_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=128).contains(&text.len()) && !text.starts_with('.') && text.bytes().all(is_plain)
}

/// Checks the storage of a project that has these `machines`.
///
/// # Errors
///
/// Names the wrong key. It repeats no URL, which may have a password.
pub fn check(storage: &FileStorage, machines: &[String]) -> Result<(), String> {
    let is_method = |name: &str| {
        name.split_once('/').is_some_and(|(service, method)| is_name(service) && is_name(method))
            && !["telegraft.", "grpc."].iter().any(|own| name.starts_with(own))
    };
    let is_cluster = |id: &String| id.len() == 8 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    require(!storage.allow.is_empty(), "`allow` names the method that allows uploads, as in { main = \"MayUpload\" }")?;
    for one in &storage.allow {
        require(machines.contains(&one.machines), &format!("{:?} is not among the project's machines", one.machines))?;
        require(is_method(&one.method), &format!("{:?} is not the full name of a module's method", one.method))?;
    }
    require(storage.size_max <= SIZE_GIB_MAX << 30, &format!("`size_max` is at most {SIZE_GIB_MAX}GiB"))?;
    require(
        TIMES_MS.contains(&storage.keep_deleted_ms) && TIMES_MS.contains(&storage.attach_within_ms),
        "`keep_deleted` and `attach_within` are from a second to ten years",
    )?;
    require(storage.former_clusters.iter().all(is_cluster), "`former_clusters` has the first 8 digits of each id")?;
    if storage.bucket.is_empty() {
        return require(is_name(&storage.folder), "it needs a `bucket`, or a `folder` with a name such as \"uploads\"");
    }
    let is_bucket = |rest: &str| rest.len() <= 512 && rest.split('/').all(is_name);
    require(
        storage.bucket.strip_prefix("s3://").is_some_and(is_bucket),
        "`bucket` is s3://BUCKET or s3://BUCKET/PREFIX",
    )?;
    require(is_name(&storage.region), "`region` is a name such as \"eu-west-1\"")?;
    let server = storage.endpoint.strip_prefix("https://").or_else(|| storage.endpoint.strip_prefix("http://"));
    let is_server = |server: &str| is_name(&server.replace(['[', ':', ']'], ""));
    require(server.is_some_and(is_server), "`endpoint` is https://HOST or http://HOST:PORT, without a user or a path")?;
    require(
        !storage.secret_variable.is_empty() || !storage.secret.is_empty(),
        "a bucket needs `secret_variable`: the name of the environment variable with its key",
    )
}

/// Where a storage has its objects, for people. Two storages with the same text have the same objects.
#[must_use]
pub fn describe_place(FileStorage { bucket, endpoint, folder, .. }: &FileStorage) -> String {
    if bucket.is_empty() { format!("the folder {folder}") } else { format!("{bucket} at {endpoint}") }
}

fn require(holds: bool, rule: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("[files]: {rule}")) }
}
