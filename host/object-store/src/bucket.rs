//! A bucket of S3-compatible object storage. Names of files are the ends of keys, after a common prefix.
//!
//! An object appears under its key only when its upload is complete. During a multipart upload, a second object serves
//! as a *marker*: its key ends with the name of the [draft](super::Draft), and it contains the upload's key and id as
//! JSON. A host that finds the marker of a dead writer can therefore abort the upload. Otherwise the parts would stay
//! stored, and be paid for, without appearing in any listing.

use std::{
    ffi::OsString,
    fmt,
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use anyhow::{anyhow, bail, ensure};
use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use http::StatusCode;
use object_store::{
    ClientConfigKey, GetOptions, GetRange, ListResult, ObjectMeta, ObjectStore as _, ObjectStoreExt as _, PutPayload,
    RetryConfig, StaticCredentialProvider,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, Checksum},
    multipart::{MultipartStore as _, PartId},
    path::Path,
};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::{
    errors::{Connector, FailureKind, RequestError, error_response, root_cause},
    retry::{RetryPolicy, with_retries},
};

/// Size of a part of an upload or a download. Larger ones take more memory, and must be sent again as a whole.
pub const PART_BYTES: u64 = 8 << 20;
/// Maximum number of parts of an upload. S3 allows no more, so the parts of a large file are larger.
const PARTS_MAX: u64 = 10_000;
/// Number of parts that are sent at a time. Together with their size, this bounds the memory of an upload.
const PARTS_AT_ONCE: usize = 4;
/// Time limit for a request. The parts that are sent at a time must pass within it, also on a slow line (2.5 Mbit/s).
const REQUEST_TIMEOUT: &str = "120s";
/// How often `object_store` itself repeats a request that got no answer, in about a second.
const RETRIES_MAX: usize = 5;
/// Maximum size of a draft's marker, in bytes. A larger object under that key is not parsed.
const MARKER_BYTES_MAX: u64 = 64 << 10;
/// The error message for a malformed URL of a bucket.
const URL_FORM_MESSAGE: &str = "must have the form s3://BUCKET or s3://BUCKET/PREFIX. Credentials, region and server come from the \
                    environment (AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT_URL)";

/// The bytes of a file, as they are read.
pub type Chunks = BoxStream<'static, anyhow::Result<Bytes>>;

/// A file in a location.
#[derive(Clone, Debug)]
pub struct ListedFile {
    /// Its name.
    pub name: String,
    /// When it was written.
    pub modified: SystemTime,
    /// Its size.
    pub bytes: u64,
}

impl ListedFile {
    fn from_metadata(object: &ObjectMeta) -> Option<Self> {
        Some(Self {
            name: object.location.filename()?.to_owned(),
            modified: object.last_modified.into(),
            bytes: object.size,
        })
    }
}

/// A bucket, or what is below a prefix in it. Cheap to clone.
#[derive(Clone)]
pub struct Bucket {
    store: Arc<AmazonS3>,
    builder: Arc<AmazonS3Builder>,
    /// A client that sends checksums, once the bucket has demanded them. Not all servers accept them.
    checksum_client: Arc<OnceLock<AmazonS3>>,
    name: Arc<str>,
    prefix: Path,
    /// Which failures are retried while an object is written or streamed.
    transfer_retries: RetryPolicy,
}

/// Explicit connection settings for a bucket, used instead of the `AWS_…` environment variables.
pub struct BucketAccess<'a> {
    /// The server, as `SCHEME://HOST[:PORT]`.
    pub endpoint: &'a str,
    /// The bucket's region.
    pub region: &'a str,
    /// `ACCESS_KEY_ID:SECRET_ACCESS_KEY`.
    pub credentials: &'a str,
    /// The HTTP client for all requests. Only the client's own timeout applies to them.
    pub client: reqwest::Client,
}

/// A multipart upload that has begun. The default value, with an empty id, stands for an upload that has not begun yet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MultipartUpload {
    /// The key of the object, once the upload is complete.
    key: String,
    /// The store's id of the upload.
    id: String,
}

/// Splits a URL, given without its `s3://`, into the bucket's name and the prefix of its keys.
pub fn parse_url(rest: &str) -> anyhow::Result<(&str, Path)> {
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    // The text may contain a password, so no message repeats it.
    ensure!(bucket.len() >= 3 && bucket.chars().all(allowed), URL_FORM_MESSAGE);
    let prefix = Path::parse(prefix).map_err(|_| anyhow!("has a prefix that cannot be a part of a key"))?;
    Ok((bucket, prefix))
}

impl Bucket {
    /// The bucket of a URL without `s3://`, with the credentials, the region and the server of the environment.
    ///
    /// # Errors
    ///
    /// If one of these is missing or wrong. Sends no request.
    pub fn open(rest: &str) -> anyhow::Result<Self> {
        let (name, prefix) = parse_url(rest)?;
        // Installing fails if the process has a crypto provider already, which is harmless.
        #[expect(
            deprecated,
            reason = "it lacks post-quantum algorithms, but the other provider takes minutes to compile"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = builder_from_environment();
        check_header_values(&builder)?;
        check_endpoint(&builder)?;
        let builder = builder
            .with_bucket_name(name)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT)
            .with_retry(RetryConfig { max_retries: RETRIES_MAX, ..RetryConfig::default() })
            // Not all servers can remove several objects in one request.
            .with_disable_bulk_delete(true)
            .with_http_connector(Connector(None));
        let store = builder
            .clone()
            .build()
            .map_err(|e| anyhow!("cannot be used with the AWS_… variables of the environment: {}", root_cause(&e)))?;
        let store = Arc::new(store);
        let builder = Arc::new(builder);
        Ok(Self {
            store,
            builder,
            checksum_client: Arc::default(),
            name: name.into(),
            prefix,
            transfer_retries: RetryPolicy::AnyOutage,
        })
    }

    /// The bucket of a URL without `s3://`. It takes nothing from the environment, and never asks a service for
    /// credentials.
    ///
    /// # Errors
    ///
    /// If a text is malformed. Sends no request.
    pub fn with_access(
        rest: &str,
        BucketAccess { endpoint, region, credentials, client }: BucketAccess<'_>,
    ) -> anyhow::Result<Self> {
        let (name, prefix) = parse_url(rest)?;
        // `object_store` panics at a text that does not fit into a header or a URL.
        let is_plain = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        let Some((id, key)) = credentials.split_once(':').filter(|(id, key)| is_plain(id) && is_plain(key)) else {
            bail!("the bucket's secret must have the form ACCESS_KEY_ID:SECRET_ACCESS_KEY");
        };
        let is_url = reqwest::Url::parse(endpoint).is_ok() && endpoint.parse::<http::Uri>().is_ok();
        ensure!(is_url && is_plain(region), "the bucket's endpoint or region is malformed");
        let credential = AwsCredential { key_id: id.to_owned(), secret_key: key.to_owned(), token: None };
        let builder = AmazonS3Builder::new()
            .with_credentials(Arc::new(StaticCredentialProvider::new(credential)))
            .with_endpoint(endpoint)
            .with_region(region)
            .with_bucket_name(name)
            // TLS protects the content, so it need not be hashed again.
            .with_unsigned_payload(endpoint.starts_with("https://"))
            .with_retry(RetryConfig { max_retries: 1, ..RetryConfig::default() })
            .with_disable_bulk_delete(true)
            .with_http_connector(Connector(Some(client)));
        let store = builder.clone().build().map_err(|e| anyhow!("the bucket cannot be used: {}", root_cause(&e)))?;
        let store = Arc::new(store);
        let builder = Arc::new(builder);
        Ok(Self {
            store,
            builder,
            checksum_client: Arc::default(),
            name: name.into(),
            prefix,
            transfer_retries: RetryPolicy::ShortOutage,
        })
    }

    /// The part of the bucket below another prefix within this one.
    pub fn within(&self, name: &str) -> Self {
        Self { prefix: self.key(name), ..self.clone() }
    }

    /// The same bucket, with the last segment of the prefix removed.
    pub fn parent(&self) -> Self {
        let mut parts: Vec<_> = self.prefix.parts().collect();
        parts.pop();
        Self { prefix: parts.into_iter().collect(), ..self.clone() }
    }

    fn key(&self, name: &str) -> Path {
        // `join` would encode characters that a file's name may have.
        Path::parse(format!("{}/{name}", self.prefix)).unwrap_or_else(|_| self.prefix.clone().join(name))
    }

    /// The client for uploads.
    fn upload_client(&self) -> &AmazonS3 {
        self.checksum_client.get().unwrap_or(&self.store)
    }

    /// The error of a request: what failed, and the store's reason.
    fn request_error(&self, action: &str, key: &Path, error: &object_store::Error) -> anyhow::Error {
        let kind = error_response(error).map_or(FailureKind::Other, |response| response.kind);
        RequestError { kind, message: format!("cannot {action} s3://{}/{key}: {}", self.name, root_cause(error)) }
            .into()
    }

    /// The objects whose keys have no further `/` after the prefix.
    ///
    /// # Errors
    ///
    /// If the store refuses it or cannot be reached, or there are no credentials.
    pub async fn list(&self) -> anyhow::Result<Vec<ListedFile>> {
        Ok(self.list_one_level().await?.objects.iter().filter_map(ListedFile::from_metadata).collect())
    }

    /// The last parts of all keys with the prefix, as they arrive.
    pub(crate) fn names(&self) -> BoxStream<'static, anyhow::Result<String>> {
        let bucket = self.clone();
        let objects = self.store.list(Some(&self.prefix));
        let names = objects.map_ok(|object| object.location.filename().unwrap_or_default().to_owned());
        names.map_err(move |error| bucket.request_error("list", &bucket.prefix, &error)).boxed()
    }

    /// The names of the "folders" directly below the prefix: the parts of keys between the prefix and the next `/`.
    ///
    /// # Errors
    ///
    /// Like [`Self::list`].
    pub async fn list_children(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.list_one_level().await?.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// Lists the objects and the common prefixes directly below the prefix.
    async fn list_one_level(&self) -> anyhow::Result<ListResult> {
        match with_retries(RetryPolicy::Throttling, || self.store.list_with_delimiter(Some(&self.prefix))).await {
            Ok(listed) => Ok(listed),
            Err(error) => {
                // If the store has not answered at all, missing credentials may be the cause, which deserves its own
                // advice.
                if error_response(&error).is_none()
                    && let Err(why) = self.store.credentials().get_credential().await
                {
                    bail!(
                        "there are no credentials for s3://{}: {}. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give \
                         this computer a role",
                        self.name,
                        root_cause(&why)
                    );
                }
                Err(self.request_error("list", &self.prefix, &error))
            }
        }
    }

    /// The objects whose keys sort after that of `name`.
    ///
    /// # Errors
    ///
    /// If the store refuses it or cannot be reached.
    pub async fn list_after(&self, name: &str) -> anyhow::Result<Vec<ListedFile>> {
        let after = self.key(name);
        let list = || {
            let prefix = Some(&self.prefix);
            let objects =
                if name.is_empty() { self.store.list(prefix) } else { self.store.list_with_offset(prefix, &after) };
            objects.try_collect::<Vec<_>>()
        };
        let objects = with_retries(RetryPolicy::Throttling, list).await;
        Ok(objects
            .map_err(|e| self.request_error("list", &self.prefix, &e))?
            .iter()
            .filter_map(ListedFile::from_metadata)
            .collect())
    }

    /// Removes an object. It may be missing.
    ///
    /// # Errors
    ///
    /// If the store refuses it or cannot be reached.
    pub async fn remove(&self, name: &str) -> anyhow::Result<()> {
        let key = self.key(name);
        match with_retries(RetryPolicy::Throttling, || self.store.delete(&key)).await {
            Err(error) if !is_missing(&error) => Err(self.request_error("remove", &key, &error)),
            _ => Ok(()),
        }
    }

    /// Writes the marker of a draft. It shows other hosts that the draft is being written, and names its `upload`.
    ///
    /// # Errors
    ///
    /// If the store refuses it or cannot be reached.
    pub async fn write_marker(&self, draft: &str, upload: &MultipartUpload) -> anyhow::Result<()> {
        self.put(&self.key(draft), serde_json::to_vec(upload)?.into()).await
    }

    /// Uploads a file of at most [`PART_BYTES`] with one request. The store checks it: its SHA-256 is signed with the
    /// request.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or the store refuses it or cannot be reached.
    pub async fn send_whole(&self, name: &str, file: File) -> anyhow::Result<()> {
        let content = spawn_blocking(move || read_part(&file, 0, file.metadata()?.len())).await??;
        self.send_bytes(name, content).await
    }

    pub(crate) async fn send_bytes(&self, name: &str, content: Vec<u8>) -> anyhow::Result<()> {
        self.put(&self.key(name), content.into()).await
    }

    /// Writes an object, and finds out whether the bucket demands checksums.
    ///
    /// A bucket with Object Lock refuses an object without a checksum, and servers word that error differently. So
    /// after any permanent HTTP 400, the write is tried once more with a checksum. If that succeeds, all later uploads
    /// have one.
    async fn put(&self, key: &Path, content: PutPayload) -> anyhow::Result<()> {
        let has_checksum = self.checksum_client.get().is_some();
        let put = || {
            let store = self.upload_client().clone();
            let key = key.clone();
            let content = content.clone();
            sign_on_blocking_thread(async move { store.put(&key, content).await })
        };
        let Err(error) = with_retries(self.transfer_retries, put).await else { return Ok(()) };
        let is_bad_request = error_response(&error)
            .is_some_and(|refused| refused.status == StatusCode::BAD_REQUEST && !refused.is_transient);
        if is_bad_request && !has_checksum {
            let store = AmazonS3Builder::clone(&self.builder).with_checksum_algorithm(Checksum::SHA256).build()?;
            let put = with_retries(self.transfer_retries, || store.put(key, content.clone())).await;
            let first = root_cause(&error).to_string();
            put.map_err(|second| match root_cause(&second).to_string() {
                second if second == first => self.request_error("write", key, &error),
                second => anyhow!("{}; with a checksum: {second}", self.request_error("write", key, &error)),
            })?;
            self.checksum_client.get_or_init(|| store);
            return Ok(());
        }
        Err(self.request_error("write", key, &error))
    }

    /// Aborts the upload of a draft whose writer has ended, and removes the draft. It may be missing.
    ///
    /// # Errors
    ///
    /// If the store refuses it or cannot be reached.
    pub async fn discard(&self, draft: &str) -> anyhow::Result<()> {
        let key = self.key(draft);
        let marker = match with_retries(RetryPolicy::Throttling, || self.store.get(&key)).await {
            // Amazon refuses to say that an object is missing if the credentials may only list some prefixes.
            Err(error) if is_missing(&error) || status(&error) == Some(StatusCode::FORBIDDEN) => return Ok(()),
            Err(error) => return Err(self.request_error("read", &key, &error)),
            Ok(response) if response.meta.size > MARKER_BYTES_MAX => Bytes::new(),
            Ok(response) => response.bytes().await.map_err(|e| self.request_error("read", &key, &e))?,
        };
        let upload: MultipartUpload = serde_json::from_slice(&marker).unwrap_or_default();
        if let Ok(target) = Path::parse(&upload.key)
            && !upload.id.is_empty()
            && let Err(error) =
                with_retries(RetryPolicy::Throttling, || self.store.abort_multipart(&target, &upload.id)).await
        {
            // Servers refuse to abort an upload that is complete or already aborted, each with another client error.
            let has_ended =
                error_response(&error).is_some_and(|refused| refused.status.is_client_error() && !refused.is_transient);
            if !has_ended {
                return Err(self.request_error("abort the upload of", &target, &error));
            }
        }
        self.remove(draft).await
    }

    /// Begins a multipart upload. Write the draft's [marker](Self::write_marker) first: that write finds out whether
    /// the bucket demands checksums.
    ///
    /// # Errors
    ///
    /// If the store refuses it or cannot be reached.
    pub async fn begin_multipart(&self, name: &str) -> anyhow::Result<MultipartUpload> {
        let key = self.key(name);
        let id = with_retries(self.transfer_retries, || self.upload_client().create_multipart(&key)).await;
        let id = id.map_err(|e| self.request_error("write", &key, &e))?;
        Ok(MultipartUpload { key: key.into(), id })
    }

    /// Uploads a file, and checks that the store has all of it. The store checks each part: its SHA-256 is signed with
    /// the request. `on_part_sent` is called with the size of each part.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or the store refuses it or cannot be reached.
    pub async fn send_multipart(
        &self,
        upload: &MultipartUpload,
        file: File,
        on_part_sent: &(dyn Fn(u64) + Sync),
    ) -> anyhow::Result<()> {
        let bytes = file.metadata()?.len();
        let file = Arc::new(file);
        let part_bytes = PART_BYTES.max(bytes.div_ceil(PARTS_MAX));
        let send = |number: u64| {
            let file = file.clone();
            async move {
                let offset = number * part_bytes;
                let part = spawn_blocking(move || read_part(&file, offset, part_bytes.min(bytes - offset))).await??;
                let size = part.len() as u64;
                let number = usize::try_from(number)?;
                let part = self.send_part(upload, number, part).await?;
                on_part_sent(size);
                anyhow::Ok(part)
            }
        };
        let parts = stream::iter((0..bytes.div_ceil(part_bytes)).map(send)).buffered(PARTS_AT_ONCE);
        let parts: Vec<PartId> = parts.try_collect().await?;
        self.complete_multipart(upload, parts, bytes).await
    }

    /// Sends one part of a multipart upload. Parts are numbered from 0.
    pub(crate) async fn send_part(
        &self,
        upload: &MultipartUpload,
        number: usize,
        part: Vec<u8>,
    ) -> anyhow::Result<PartId> {
        let key = &Path::parse(&upload.key)?;
        let part = PutPayload::from(part);
        let put = || {
            let store = self.upload_client().clone();
            let key = key.clone();
            let id = upload.id.clone();
            let part = part.clone();
            sign_on_blocking_thread(async move { store.put_part(&key, &id, number, part).await })
        };
        // Giving up would lose all earlier parts, so this waits even if a user does. The caller limits that time.
        with_retries(RetryPolicy::AnyOutage, put).await.map_err(|error| self.request_error("write", key, &error))
    }

    /// Whether an object is known to exist with this size.
    pub(crate) async fn has_object(&self, name: &str, bytes: u64) -> bool {
        let key = self.key(name);
        with_retries(self.transfer_retries, || self.store.head(&key)).await.is_ok_and(|object| object.size == bytes)
    }

    /// Completes a multipart upload, and checks that the object has the size `bytes`. Removes an object of another
    /// size.
    pub(crate) async fn complete_multipart(
        &self,
        upload: &MultipartUpload,
        parts: Vec<PartId>,
        bytes: u64,
    ) -> anyhow::Result<()> {
        let key = &Path::parse(&upload.key)?;
        let failed = |error| self.request_error("write", key, &error);
        let complete = || self.upload_client().complete_multipart(key, &upload.id, parts.clone());
        with_retries(RetryPolicy::AnyOutage, complete).await.map_err(failed)?;
        let stored = with_retries(self.transfer_retries, || self.store.head(key)).await.map_err(failed)?.size;
        if stored != bytes {
            let _ = self.store.delete(key).await;
            bail!("s3://{}/{key} has {stored} bytes instead of {bytes}, and was removed", self.name);
        }
        Ok(())
    }

    /// Some bytes of an object, by one request.
    ///
    /// # Errors
    ///
    /// If they cannot be read.
    pub async fn read_range(&self, name: &str, range: Range<u64>) -> anyhow::Result<Bytes> {
        let key = self.key(name);
        let read = with_retries(RetryPolicy::AnyOutage, || self.store.get_range(&key, range.clone())).await;
        read.map_err(|error| self.request_error("read", &key, &error))
    }

    /// Some bytes of an object, as they arrive; `None` if it is missing.
    pub(crate) async fn stream(&self, name: &str, range: Range<u64>) -> anyhow::Result<Option<Chunks>> {
        let bucket = self.clone();
        let key = self.key(name);
        let options = GetOptions::new().with_range(Some(GetRange::Bounded(range)));
        let response = with_retries(self.transfer_retries, || self.store.get_opts(&key, options.clone())).await;
        match response {
            Ok(response) => {
                Ok(Some(response.into_stream().map_err(move |e| bucket.request_error("read", &key, &e)).boxed()))
            }
            Err(error) if is_missing(&error) => Ok(None),
            Err(error) => Err(self.request_error("read", &key, &error)),
        }
    }

    /// Opens an object for reading.
    ///
    /// # Errors
    ///
    /// If it cannot be read.
    pub async fn read(&self, name: &str) -> anyhow::Result<ObjectReader> {
        let mut object = ObjectReader {
            bucket: self.clone(),
            key: self.key(name),
            etag: None,
            bytes: PART_BYTES,
            next_offset: 0,
            end: u64::MAX,
            buffer: Bytes::new(),
        };
        object.fetch_next_part(RetryPolicy::Throttling).await?;
        Ok(object)
    }
}

/// Shows only the URL, because the client's settings contain the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.name, self.prefix)
    }
}

/// The settings in the `AWS_…` variables of the environment. Empty ones count as missing.
fn builder_from_environment() -> AmazonS3Builder {
    let text = |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
    let variables = std::env::vars_os().filter_map(text);
    variables.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()).fold(
        AmazonS3Builder::new(),
        |builder, (name, value)| match name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>() {
            Ok(key) => builder.with_config(key, value),
            Err(_) => builder,
        },
    )
}

/// Runs a request, and polls it for the first time on a thread for blocking work. The first poll signs the request,
/// which hashes its body. For a part that takes tens of milliseconds, too long for an I/O thread that also carries
/// Raft's messages.
async fn sign_on_blocking_thread<T: Send + 'static>(
    request: impl Future<Output = object_store::Result<T>> + Send + 'static,
) -> object_store::Result<T> {
    let mut request = Box::pin(request);
    match spawn_blocking(move || (request.as_mut().now_or_never(), request)).await? {
        (Some(answer), _) => answer,
        (None, request) => request.await,
    }
}

/// Checks the texts that go into the header of each request: `object_store` panics if one of them cannot.
fn check_header_values(builder: &AmazonS3Builder) -> anyhow::Result<()> {
    for (key, name) in [
        (AmazonS3ConfigKey::AccessKeyId, "AWS_ACCESS_KEY_ID"),
        (AmazonS3ConfigKey::SecretAccessKey, "AWS_SECRET_ACCESS_KEY"),
        (AmazonS3ConfigKey::Token, "AWS_SESSION_TOKEN"),
        (AmazonS3ConfigKey::Region, "AWS_REGION"),
        (AmazonS3ConfigKey::Endpoint, "AWS_ENDPOINT_URL"),
        (AmazonS3ConfigKey::S3Endpoint, "AWS_ENDPOINT_URL_S3"),
    ] {
        let is_plain = |text: String| text.bytes().all(|byte| byte.is_ascii_graphic());
        ensure!(builder.get_config_value(&key).is_none_or(is_plain), "needs an {name} without spaces and line ends");
    }
    Ok(())
}

/// Checks the endpoint, and that there are credentials for it. `object_store` would report these mistakes only after a
/// request, or with an unclear message.
fn check_endpoint(builder: &AmazonS3Builder) -> anyhow::Result<()> {
    let value = |key| builder.get_config_value(&key).filter(|value| !value.is_empty());
    // The forms that `object_store` accepts.
    let is_true = |key| value(key).is_some_and(|text| ["1", "true", "on", "yes", "y"].contains(&&*text.to_lowercase()));
    let server = value(AmazonS3ConfigKey::S3Endpoint).or_else(|| value(AmazonS3ConfigKey::Endpoint));
    let Some(server) = server else { return Ok(()) };
    if server.starts_with("http://") && !is_true(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)) {
        bail!(
            "is on a server without encryption (AWS_ENDPOINT_URL begins with http://): use https://, or set \
             AWS_ALLOW_HTTP=true if nobody else can read this network's traffic"
        );
    }
    ensure!(
        server.starts_with("http://") || server.starts_with("https://"),
        "needs an AWS_ENDPOINT_URL that begins with https://"
    );
    ensure!(reqwest::Url::parse(&server).is_ok(), "needs an AWS_ENDPOINT_URL of the form https://HOST:PORT");
    // Only Amazon's servers accept the credentials of an instance's role, which are asked for if there are no others.
    let credential_keys = [
        AmazonS3ConfigKey::AccessKeyId,
        AmazonS3ConfigKey::SecretAccessKey,
        AmazonS3ConfigKey::WebIdentityTokenFile,
        AmazonS3ConfigKey::ContainerCredentialsFullUri,
    ];
    let has_credentials =
        is_true(AmazonS3ConfigKey::SkipSignature) || credential_keys.into_iter().any(|key| value(key).is_some());
    ensure!(
        has_credentials || server.contains(".amazonaws.com"),
        "needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment"
    );
    Ok(())
}

/// The HTTP status with which the store refused a request. `None` if it failed otherwise.
fn status(error: &object_store::Error) -> Option<StatusCode> {
    error_response(error).map(|refused| refused.status)
}

fn is_missing(error: &object_store::Error) -> bool {
    status(error) == Some(StatusCode::NOT_FOUND)
}

fn read_part(file: &File, at: u64, bytes: u64) -> io::Result<Vec<u8>> {
    let mut part = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
    file.read_exact_at(&mut part, at)?;
    Ok(part)
}

/// An object that is being read, with one request for each part of [`PART_BYTES`].
#[derive(Clone, Debug)]
pub struct ObjectReader {
    bucket: Bucket,
    key: Path,
    /// The ETag from the first response. Later requests demand it, so they fail if the object was replaced meanwhile.
    etag: Option<String>,
    /// The size of the object. Until the first response tells it, this is the size of one part.
    bytes: u64,
    /// The offset at which the next request begins.
    next_offset: u64,
    /// The offset at which reading ends, if that is before the object's end.
    end: u64,
    /// The bytes that were fetched, and not yet returned.
    buffer: Bytes,
}

impl ObjectReader {
    /// Size of the object.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The `bytes` bytes of the same object from `start` on.
    pub fn section(&self, start: u64, bytes: u64) -> Self {
        Self { next_offset: start, end: start.saturating_add(bytes), buffer: Bytes::new(), ..self.clone() }
    }

    /// Skips this many bytes, without fetching them.
    pub fn skip(&mut self, bytes: u64) {
        let buffered = self.buffer.split_to(self.buffer.len().min(usize::try_from(bytes).unwrap_or(usize::MAX)));
        self.next_offset = self.next_offset.saturating_add(bytes - buffered.len() as u64);
    }

    /// The next bytes, at most `max`. They are empty at the end.
    ///
    /// # Errors
    ///
    /// If the store refuses it or cannot be reached, or the object was replaced.
    pub async fn next(&mut self, max: usize) -> anyhow::Result<Bytes> {
        if self.buffer.is_empty() && self.next_offset < self.bytes.min(self.end) {
            self.fetch_next_part(RetryPolicy::AnyOutage).await?;
        }
        Ok(self.buffer.split_to(max.min(self.buffer.len())))
    }

    /// Requests the next part of the object, and buffers it. The response also tells the object's size and ETag.
    async fn fetch_next_part(&mut self, policy: RetryPolicy) -> anyhow::Result<()> {
        let range = self.next_offset..self.bytes.min(self.end).min(self.next_offset + PART_BYTES);
        let options = GetOptions::new().with_range(Some(GetRange::Bounded(range))).with_if_match(self.etag.clone());
        let store = &self.bucket.store;
        let key = &self.key;
        let options = &options;
        let get = || async move {
            let response = store.get_opts(key, options.clone()).await?;
            Ok((response.meta.clone(), response.bytes().await?))
        };
        let (meta, part) =
            with_retries(policy, get).await.map_err(|error| self.bucket.request_error("read", key, &error))?;
        ensure!(!part.is_empty(), "s3://{}/{} ends after {} bytes", self.bucket.name, self.key, self.next_offset);
        self.etag = meta.e_tag;
        self.bytes = meta.size;
        self.next_offset += part.len() as u64;
        self.buffer = part;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_begins_on_another_thread_and_ends_on_this_one() {
        let thread = || std::thread::current().id();
        let request = async move {
            let first = thread();
            tokio::task::yield_now().await;
            Ok([first, thread()])
        };
        assert_eq!(sign_on_blocking_thread(request).await.unwrap().map(|id| id == thread()), [false, true]);
    }

    #[test]
    fn texts_that_cannot_be_sent_are_refused() {
        let of = |key, value: &str| check_header_values(&AmazonS3Builder::new().with_config(key, value));
        assert!(of(AmazonS3ConfigKey::AccessKeyId, "AKIA123").is_ok());
        for (key, name) in [(AmazonS3ConfigKey::Token, "AWS_SESSION_TOKEN"), (AmazonS3ConfigKey::Region, "AWS_REGION")]
        {
            let refused = of(key, "from-a-file\n").unwrap_err().to_string();
            assert!(refused.contains(name) && !refused.contains("from-a-file"), "{refused}");
        }
    }

    #[test]
    fn urls_have_a_bucket_and_maybe_a_prefix() {
        let parsed = |rest| parse_url(rest).map(|(bucket, prefix)| (bucket, prefix.to_string())).ok();
        assert_eq!(parsed("backups"), Some(("backups", String::new())));
        assert_eq!(parsed("backups/"), Some(("backups", String::new())));
        assert_eq!(parsed("backups/eu/telegraft/"), Some(("backups", "eu/telegraft".to_owned())));
        for wrong in ["", "/", "ab", "key:secret@backups", "backups?region=x", "backups/a//b", "backups/../x"] {
            let error = parse_url(wrong).unwrap_err().to_string();
            assert!(error.starts_with("must have") || error.starts_with("has a"), "{wrong:?}: {error}");
            assert!(!error.contains("secret"));
        }
    }
}
