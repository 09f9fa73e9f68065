//! Paths that keep leading to one folder, whatever is mounted, unmounted or renamed afterward.
//!
//! The system looks up a path again at each use. If a disk is mounted over the data folder of a running host, the files
//! that the host has open stay the same, while each file that it opens next comes from the other disk. So a host opens
//! its folders once, and reaches their files through *anchors*. On Linux, an anchor is the path `/proc/PID/fd/NUMBER`,
//! which the kernel resolves to the open folder itself (proc_pid_fd(5)). RocksDB, SQLite and the compiler's child
//! process can use it like any other path. Other systems have no such path, so there a folder's anchor is its ordinary
//! path.
//!
//! People know a folder by its ordinary path, its *name*. [`with_names`] puts the names back into a text.
//!
//! A folder stays open until the process ends. Otherwise another file could get its number while a thread still uses
//! the anchor.

use std::{
    borrow::Cow,
    fs::{self, File, Metadata},
    io,
    os::{fd::AsRawFd as _, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::RwLock;

/// The anchored folders, each after the one that contains it.
static FOLDERS: RwLock<Vec<Arc<AnchoredFolder>>> = RwLock::new(Vec::new());

/// Distinguishes a folder from all others that exist at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FolderId {
    device: u64,
    inode: u64,
}

impl FolderId {
    /// The folder to which a path leads now.
    ///
    /// # Errors
    ///
    /// Fails if the path leads nowhere, or the disk does not tell.
    pub fn at_path(path: &Path) -> io::Result<Self> {
        fs::metadata(path).map(|metadata| Self::from_metadata(&metadata))
    }

    fn from_metadata(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

/// A folder that this process keeps open.
#[derive(Debug)]
pub struct AnchoredFolder {
    handle: File,
    /// The path by which the folder was opened. That of a subfolder begins with an anchor.
    opened_as: PathBuf,
    /// The path that leads to `handle`; `None` if the system has no such paths.
    anchor: Option<PathBuf>,
}

impl AnchoredFolder {
    /// Keeps a folder open for the rest of this process. `handle` is the result of opening `opened_as`.
    ///
    /// # Errors
    ///
    /// Fails if the handle cannot be examined.
    pub fn keep(handle: File, opened_as: &Path) -> io::Result<Arc<Self>> {
        let id = FolderId::from_metadata(&handle.metadata()?);
        let anchor = anchor_of(&handle).filter(|anchor| FolderId::at_path(anchor).is_ok_and(|reached| reached == id));
        let folder = Arc::new(Self { handle, opened_as: opened_as.to_owned(), anchor });
        FOLDERS.write().push(Arc::clone(&folder));
        Ok(folder)
    }

    /// The path for all access to the folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.anchor.as_ref().unwrap_or(&self.opened_as)
    }

    /// The path by which the folder was opened. It may lead elsewhere by now.
    #[must_use]
    pub fn opened_as(&self) -> &Path {
        &self.opened_as
    }

    /// Whether the path by which the folder was opened now leads to another folder, or to none. A disk that fails to
    /// answer proves neither.
    #[must_use]
    pub fn is_displaced(&self) -> bool {
        match (FolderId::at_path(&self.opened_as), self.handle.metadata()) {
            (Ok(reached), Ok(own)) => reached != FolderId::from_metadata(&own),
            (Err(error), _) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
            (Ok(_), Err(_)) => false,
        }
    }
}

/// The path that should lead to an open folder. It has the id of this process instead of `self`, so that it also works
/// in a child.
fn anchor_of(handle: &File) -> Option<PathBuf> {
    let process = fs::read_link("/proc/self").ok()?;
    Some(Path::new("/proc").join(process).join("fd").join(handle.as_raw_fd().to_string()))
}

/// The first folder of this process that [is displaced](AnchoredFolder::is_displaced). Blocks.
#[must_use]
pub fn first_displaced() -> Option<Arc<AnchoredFolder>> {
    // The list is copied, so that a disk that hangs does not keep it locked.
    let folders = FOLDERS.read().clone();
    folders.into_iter().find(|folder| folder.is_displaced())
}

/// Whether a path begins with an anchor.
#[must_use]
pub fn is_anchored(path: &Path) -> bool {
    FOLDERS.read().iter().filter_map(|folder| folder.anchor.as_ref()).any(|anchor| path.starts_with(anchor))
}

/// The same path, from the anchor of the innermost anchored folder on it. Other paths are returned unchanged.
#[must_use]
pub fn resolve(path: &Path) -> PathBuf {
    let mut resolved = path.to_owned();
    for folder in FOLDERS.read().iter() {
        // If the folder is `/`, anchors look like paths within it.
        let is_outside = resolved.starts_with("/proc") && !folder.opened_as.starts_with("/proc");
        if let Some(anchor) = &folder.anchor
            && !is_outside
        {
            resolved = replace_prefix(resolved, &folder.opened_as, anchor);
        }
    }
    resolved
}

/// The path by which people know a file or a folder. The reverse of [`resolve`].
#[must_use]
pub fn name_of(path: &Path) -> PathBuf {
    let mut name = path.to_owned();
    for folder in FOLDERS.read().iter().rev() {
        if let Some(anchor) = &folder.anchor {
            name = replace_prefix(name, anchor, &folder.opened_as);
        }
    }
    name
}

fn replace_prefix(path: PathBuf, old: &Path, new: &Path) -> PathBuf {
    match path.strip_prefix(old) {
        Ok(rest) if rest.as_os_str().is_empty() => new.to_owned(),
        Ok(rest) => new.join(rest),
        Err(_) => path,
    }
}

/// Replaces each anchor in a text by the name of its folder. This also covers the messages of RocksDB and SQLite.
#[must_use]
pub fn with_names(text: &str) -> Cow<'_, str> {
    let mut named = Cow::Borrowed(text);
    if !text.contains("/proc/") {
        return named;
    }
    for folder in FOLDERS.read().iter().rev() {
        if let Some(anchor) = folder.anchor.as_deref().and_then(Path::to_str) {
            named = Cow::Owned(replace_anchor(&named, anchor, &folder.opened_as.to_string_lossy()));
        }
    }
    named
}

/// Replaces each occurrence of the path `anchor` in `text` with `name`, the path by which the user knows the folder.
fn replace_anchor(text: &str, anchor: &str, name: &str) -> String {
    let mut parts = text.split(anchor);
    let mut replaced = parts.next().unwrap_or_default().to_owned();
    for following in parts {
        // The anchor `fd/1` is also the beginning of `fd/12`.
        let is_other_anchor = following.starts_with(|character: char| character.is_ascii_digit());
        replaced.push_str(if is_other_anchor { anchor } else { name });
        replaced.push_str(following);
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_and_keep(path: &Path) -> Arc<AnchoredFolder> {
        fs::create_dir(path).unwrap();
        AnchoredFolder::keep(File::open(path).unwrap(), path).unwrap()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn files_stay_in_their_folder_when_another_one_gets_its_name() {
        let parent = tempfile::tempdir().unwrap();
        let name = parent.path().join("data");
        let hidden = parent.path().join("hidden");
        let folder = create_and_keep(&name);
        assert!(!folder.is_displaced());

        fs::rename(&name, &hidden).unwrap();
        assert!(folder.is_displaced());
        fs::create_dir(&name).unwrap();
        assert!(folder.is_displaced());
        fs::write(resolve(&name.join("file")), "").unwrap();
        assert!(hidden.join("file").exists());
        assert!(!name.join("file").exists());

        fs::rename(&hidden, &name).unwrap();
        assert!(!folder.is_displaced());
    }

    #[test]
    fn people_see_the_names_of_folders_and_of_their_subfolders() {
        let parent = tempfile::tempdir().unwrap();
        let name = parent.path().join("data");
        let folder = create_and_keep(&name);
        let subfolder = create_and_keep(&folder.path().join("log"));
        let file = name.join("log/CURRENT");

        let resolved = resolve(&file);
        assert_eq!(resolved, subfolder.path().join("CURRENT"));
        assert_eq!(name_of(&resolved), file);
        let message = format!("{} is not in {}.", resolved.display(), folder.path().display());
        assert_eq!(with_names(&message), format!("{} is not in {}.", file.display(), name.display()));
    }

    #[test]
    fn an_anchor_is_not_taken_for_the_beginning_of_another() {
        assert_eq!(replace_anchor("fd/1/a, fd/12/b, fd/1", "fd/1", "data"), "data/a, fd/12/b, data");
    }
}
