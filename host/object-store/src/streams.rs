//! Uploads and downloads that pass through a host, which keeps one part in memory and nothing on its own disk.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::multipart::PartId;

use super::{
    Content, Draft, Location, READ_BYTES,
    bucket::{Bucket, Chunks, MultipartUpload},
    run_folder_io, run_path_io,
};

/// Size of each part but the last, in bytes. S3 takes no smaller ones.
pub const PART_BYTES: u64 = 5 << 20;
/// Number of names that are read from a folder at a time.
const PAGE_NAMES: usize = 1_000;

/// A file that is written part by part. If it is not finished, [`Location::discard`] removes its draft.
pub struct Writer {
    name: String,
    draft: String,
    bytes: u64,
    target: Target,
}

enum Target {
    Folder(Arc<Draft>),
    /// The multipart upload, which begins with the first part, and the parts that were sent.
    Bucket(Bucket, Option<MultipartUpload>, Vec<PartId>),
}

impl Writer {
    /// Begins a file, and creates its location if that is missing.
    ///
    /// # Errors
    ///
    /// If a folder cannot be written.
    pub async fn begin(location: &Location, name: &str, draft: &str) -> anyhow::Result<Self> {
        let target = match location {
            Location::Bucket(bucket) => Target::Bucket(bucket.clone(), None, Vec::new()),
            Location::Folder(folder) => {
                run_path_io(folder, create_durably)
                    .await?
                    .with_context(|| format!("cannot create {}", folder.display()))?;
                Target::Folder(Arc::new(location.begin_unannounced_draft(draft, folder, 0).await?))
            }
        };
        Ok(Self { name: name.to_owned(), draft: draft.to_owned(), bytes: 0, target })
    }

    /// Adds a part of [`PART_BYTES`].
    ///
    /// # Errors
    ///
    /// If the location cannot be written.
    pub async fn add(&mut self, part: Vec<u8>) -> anyhow::Result<()> {
        self.bytes += part.len() as u64;
        match &mut self.target {
            Target::Folder(draft) => {
                let file = draft.file.clone();
                // Each part is synced. One large sync at the end would delay the syncs of a Raft log on the same disk.
                run_folder_io(move || (&*file).write_all(&part).and_then(|()| file.sync_data())).await??;
            }
            Target::Bucket(bucket, current_upload, parts) => {
                let upload = match current_upload.take() {
                    Some(upload) => upload,
                    None => {
                        // The first marker finds out whether the bucket demands checksums. The second names the upload,
                        // so that it can be aborted if this host dies.
                        bucket.write_marker(&self.draft, &MultipartUpload::default()).await?;
                        let upload = bucket.begin_multipart(&self.name).await?;
                        bucket.write_marker(&self.draft, &upload).await?;
                        upload
                    }
                };
                let sent = bucket.send_part(current_upload.insert(upload), parts.len(), part).await?;
                parts.push(sent);
            }
        }
        Ok(())
    }

    /// Adds the last part, makes the file durable, and gives it its name. A file of several parts must be the first
    /// with that name.
    ///
    /// # Errors
    ///
    /// If the location cannot be written.
    pub async fn finish(mut self, last: Vec<u8>) -> anyhow::Result<()> {
        // A file of a single part needs no multipart upload.
        if let Target::Bucket(bucket, None, _) = &self.target {
            return bucket.send_bytes(&self.name, last).await;
        }
        self.add(last).await?;
        match self.target {
            Target::Folder(draft) => draft.finish(&self.name, &|_| ()).await,
            Target::Bucket(bucket, upload, parts) => {
                let completion = bucket.complete_multipart(&upload.unwrap_or_default(), parts, self.bytes).await;
                // If the answer to a completion was lost, the store no longer knows the upload when it is asked again.
                if completion.is_err() && !bucket.has_object(&self.name, self.bytes).await {
                    return completion;
                }
                bucket.remove(&self.draft).await
            }
        }
    }
}

/// Creates a folder with its missing ancestors, and syncs the parent of each one that was created.
fn create_durably(folder: PathBuf) -> io::Result<()> {
    let missing = folder.ancestors().take_while(|one| !one.exists()).count();
    fs::create_dir_all(&folder)?;
    folder.ancestors().skip(1).take(missing).try_for_each(|one| File::open(Path::new(".").join(one))?.sync_all())
}

/// Reads a range of a file, which must not be empty. `None` if the file is missing.
///
/// # Errors
///
/// If the location cannot be read.
pub async fn read(location: &Location, name: &str, range: Range<u64>) -> anyhow::Result<Option<Chunks>> {
    if let Location::Bucket(bucket) = location {
        let first = bucket.stream(name, range.clone()).await?;
        let bucket = bucket.clone();
        let name = name.to_owned();
        let open = move |rest: Range<u64>| {
            let bucket = bucket.clone();
            let name = name.clone();
            async move { bucket.stream(&name, rest).await }
        };
        return Ok(first.map(|first| resume_on_error(first, range, open)));
    }
    if is_missing(&location.within(name)).await? {
        return Ok(None);
    }
    let next = |mut content: Content| async move {
        let part = content.next(READ_BYTES).await?;
        anyhow::Ok((!part.is_empty()).then_some((part, content)))
    };
    let content = location.read(name).await?.section(range.start, range.end - range.start);
    Ok(Some(stream::try_unfold(content, next).boxed()))
}

/// Streams the chunks of `first`, and requests the rest of `range` with `open` whenever the response breaks off. Fails
/// if the new response breaks off before its first chunk. Stores close the connections of slow readers, and
/// `object_store` itself resumes only a few times, within the first minutes.
fn resume_on_error<F>(
    first: Chunks,
    range: Range<u64>,
    open: impl Fn(Range<u64>) -> F + Send + Sync + 'static,
) -> Chunks
where
    F: Future<Output = anyhow::Result<Option<Chunks>>> + Send + 'static,
{
    let all = stream::try_unfold((first, range, open), |(mut chunks, rest, open)| async move {
        let mut next = chunks.try_next().await;
        if next.is_err() && rest.start < rest.end {
            chunks = open(rest.clone()).await?.context("an object was removed while it was read")?;
            next = chunks.try_next().await;
        }
        let Some(chunk) = next? else { return Ok(None) };
        let rest = rest.start + chunk.len() as u64..rest.end;
        anyhow::Ok(Some((chunk, (chunks, rest, open))))
    });
    all.boxed()
}

/// Streams the names of the files in a location, with one page of them in memory. The location must have no others
/// within it. A missing location is empty.
///
/// # Errors
///
/// If they cannot be listed.
pub async fn names(location: &Location) -> anyhow::Result<BoxStream<'static, anyhow::Result<String>>> {
    let folder = match location {
        Location::Bucket(bucket) => return Ok(bucket.names()),
        Location::Folder(folder) => folder,
    };
    let entries = match run_path_io(folder, fs::read_dir).await? {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(stream::empty().boxed()),
        opened => opened.with_context(|| format!("cannot list {}", folder.display()))?,
    };
    let pages = stream::try_unfold(entries, |entries| run_folder_io(move || next_page(entries)));
    Ok(pages.map_ok(stream::iter).try_flatten().boxed())
}

fn next_page(mut entries: fs::ReadDir) -> Option<(Vec<anyhow::Result<String>>, fs::ReadDir)> {
    let name = |entry: io::Result<fs::DirEntry>| anyhow::Ok(entry?.file_name().to_string_lossy().into_owned());
    let page: Vec<_> = entries.by_ref().take(PAGE_NAMES).map(name).collect();
    (!page.is_empty()).then_some((page, entries))
}

/// Whether a location is a path that does not exist.
///
/// # Errors
///
/// If that cannot be found out.
pub async fn is_missing(location: &Location) -> anyhow::Result<bool> {
    let Location::Folder(path) = location else { return Ok(false) };
    Ok(!run_path_io(path, fs::exists).await?.with_context(|| format!("cannot read {}", path.display()))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn listed(location: &Location) -> Vec<String> {
        names(location).await.unwrap().try_collect().await.unwrap()
    }

    /// A response that breaks off after one byte, or from the fourth on without any.
    fn breaking(start: u64) -> Chunks {
        let byte = (start < 3).then(|| anyhow::Ok(bytes::Bytes::from(start.to_string())));
        stream::iter(byte.into_iter().chain([Err(anyhow::anyhow!("reset"))])).boxed()
    }

    #[tokio::test]
    async fn a_broken_read_continues_as_long_as_it_makes_progress() {
        let mut chunks = resume_on_error(breaking(0), 0..9, |rest| std::future::ready(Ok(Some(breaking(rest.start)))));
        for expected in ["0", "1", "2"] {
            assert_eq!(chunks.try_next().await.unwrap().unwrap(), expected);
        }
        assert_eq!(chunks.try_next().await.unwrap_err().to_string(), "reset");
    }

    #[tokio::test]
    async fn a_folder_shows_a_file_when_it_is_complete_and_lists_all_pages() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("a/b");
        let location = Location::Folder(folder.clone());
        assert!(listed(&location).await.is_empty());
        let mut writer = Writer::begin(&location, "file", "draft").await.unwrap();
        writer.add(b"abc".to_vec()).await.unwrap();
        assert!(read(&location, "file", 0..1).await.unwrap().is_none());
        writer.finish(b"def".to_vec()).await.unwrap();
        let mut chunks = read(&location, "file", 2..5).await.unwrap().unwrap();
        assert_eq!(chunks.try_next().await.unwrap().unwrap(), "cde");
        assert_eq!(listed(&location).await, ["file"]);
        for number in 0..PAGE_NAMES {
            File::create(folder.join(number.to_string())).unwrap();
        }
        assert_eq!(listed(&location).await.len(), PAGE_NAMES + 1);
    }
}
