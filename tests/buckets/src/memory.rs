//! [`Objects`]: the content of a bucket, in memory. The simulator of whole hosts needs that, because files have the
//! times of the real computer. It takes no multipart uploads.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

use hyper::body::Bytes;
use s3s::{
    Body, S3, S3Request, S3Response, S3Result,
    dto::{
        self, CommonPrefix, DeleteObjectInput, DeleteObjectOutput, ETag, ETagCondition, GetObjectInput,
        GetObjectOutput, HeadObjectInput, HeadObjectOutput, ListObjectsV2Input, ListObjectsV2Output, PutObjectInput,
        PutObjectOutput,
    },
    s3_error,
};

/// Number of keys in one page of a listing. S3 has 1,000, which a simulated cluster would never reach.
const PAGE_KEYS: usize = 50;

/// The objects of a bucket, by their keys. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Objects(Arc<Mutex<BTreeMap<String, Object>>>);

#[derive(Clone, Debug)]
struct Object {
    content: Bytes,
    tag: ETag,
    written_at: SystemTime,
}

impl Object {
    fn size(&self) -> Option<i64> {
        self.content.len().try_into().ok()
    }
}

impl Objects {
    /// The keys that begin with a prefix, in order, and the sizes of their objects.
    pub fn sizes(&self, prefix: &str) -> Vec<(String, usize)> {
        let objects = self.lock();
        let matching = objects.iter().filter(|(key, _)| key.starts_with(prefix));
        matching.map(|(key, object)| (key.clone(), object.content.len())).collect()
    }

    /// Changes the content of an object unnoticed: its tag and its time stay.
    pub fn damage(&self, key: &str, change: impl FnOnce(&mut Vec<u8>)) {
        if let Some(object) = self.lock().get_mut(key) {
            let mut content = object.content.to_vec();
            change(&mut content);
            object.content = content.into();
        }
    }

    /// Removes an object.
    pub fn remove(&self, key: &str) {
        self.lock().remove(key);
    }

    fn get(&self, key: &str) -> S3Result<Object> {
        self.lock().get(key).cloned().ok_or_else(|| s3_error!(NoSuchKey))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Object>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[tonic::async_trait]
impl S3 for Objects {
    async fn put_object(&self, request: S3Request<PutObjectInput>) -> S3Result<S3Response<PutObjectOutput>> {
        let mut body = request.input.body.map_or_else(Body::empty, Body::from);
        let content = body.store_all_limited(usize::MAX).await.map_err(|_| s3_error!(IncompleteBody))?;
        let mut hasher = DefaultHasher::new();
        content.hash(&mut hasher);
        let tag = ETag::Strong(format!("{:032x}", hasher.finish()));
        self.lock().insert(request.input.key, Object { content, tag: tag.clone(), written_at: SystemTime::now() });
        Ok(S3Response::new(PutObjectOutput { e_tag: Some(tag), ..PutObjectOutput::default() }))
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> S3Result<S3Response<GetObjectOutput>> {
        let Object { mut content, tag, written_at } = self.get(&request.input.key)?;
        if matches!(&request.input.if_match, Some(ETagCondition::ETag(expected)) if *expected != tag) {
            return Err(s3_error!(PreconditionFailed));
        }
        let mut content_range = None;
        if let Some(range) = request.input.range {
            let range = range.check(content.len() as u64)?;
            content_range = Some(format!("bytes {}-{}/{}", range.start, range.end - 1, content.len()));
            content = content.slice(range.start as usize..range.end as usize);
        }
        Ok(S3Response::new(GetObjectOutput {
            content_length: content.len().try_into().ok(),
            content_range,
            body: Some(Body::from(content).into()),
            e_tag: Some(tag),
            last_modified: Some(written_at.into()),
            ..GetObjectOutput::default()
        }))
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> S3Result<S3Response<HeadObjectOutput>> {
        let object = self.get(&request.input.key)?;
        Ok(S3Response::new(HeadObjectOutput {
            content_length: object.size(),
            e_tag: Some(object.tag),
            last_modified: Some(object.written_at.into()),
            ..HeadObjectOutput::default()
        }))
    }

    async fn delete_object(&self, request: S3Request<DeleteObjectInput>) -> S3Result<S3Response<DeleteObjectOutput>> {
        self.remove(&request.input.key);
        Ok(S3Response::new(DeleteObjectOutput::default()))
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> S3Result<S3Response<ListObjectsV2Output>> {
        let ListObjectsV2Input { prefix, delimiter, continuation_token, start_after, .. } = request.input;
        let prefix = prefix.unwrap_or_default();
        let after = continuation_token.or(start_after).unwrap_or_default();
        let objects = self.lock();
        // With a delimiter, one common prefix stands for all keys below it.
        let entry_of = |key: &String| {
            let rest = key.strip_prefix(&prefix)?;
            let end = delimiter.as_ref().and_then(|delimiter| Some(rest.find(delimiter)? + delimiter.len()));
            Some(key[..prefix.len() + end.unwrap_or(rest.len())].to_owned())
        };
        let entries: BTreeSet<String> = objects.keys().filter_map(entry_of).filter(|entry| *entry > after).collect();
        let is_truncated = entries.len() > PAGE_KEYS;
        let next_continuation_token = if is_truncated { entries.iter().nth(PAGE_KEYS - 1).cloned() } else { None };

        let mut contents = Vec::new();
        let mut common_prefixes = Vec::new();
        for entry in entries.into_iter().take(PAGE_KEYS) {
            match objects.get(&entry) {
                Some(object) => contents.push(dto::Object {
                    key: Some(entry),
                    size: object.size(),
                    e_tag: Some(object.tag.clone()),
                    last_modified: Some(object.written_at.into()),
                    ..dto::Object::default()
                }),
                None => common_prefixes.push(CommonPrefix { prefix: Some(entry) }),
            }
        }
        Ok(S3Response::new(ListObjectsV2Output {
            contents: Some(contents),
            common_prefixes: Some(common_prefixes),
            is_truncated: Some(is_truncated),
            next_continuation_token,
            ..ListObjectsV2Output::default()
        }))
    }
}
