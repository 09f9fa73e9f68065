//! Files with tokens or keys that are read again while the host runs.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use arc_swap::ArcSwap;
use telegraft_ports::input;
use telegraft_server_base::process::file_watcher::{ReloadFailure, watch};

/// The content of a file that is read again while the host runs.
pub struct WatchedFile<T> {
    path: PathBuf,
    /// The setting that names the file.
    key: &'static str,
    parse: fn(&str) -> anyhow::Result<T>,
    /// The file's text, and what it says.
    current: ArcSwap<(String, T)>,
    unusable: ReloadFailure,
}

impl<T: Send + Sync + 'static> WatchedFile<T> {
    /// Reads the file, and starts a task that reads it again. `None` if no file is set.
    pub fn start(
        path: &Path,
        key: &'static str,
        parse: fn(&str) -> anyhow::Result<T>,
    ) -> anyhow::Result<Option<Arc<Self>>> {
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let read = input::text(path).map_err(anyhow::Error::from).and_then(|text| Ok((parse(&text)?, text)));
        let (content, text) = read.with_context(|| format!("cannot use {} ({key})", path.display()))?;
        let current = ArcSwap::from_pointee((text, content));
        let unusable = ReloadFailure::default();
        let watched = Arc::new(Self { path: path.to_owned(), key, parse, current, unusable });
        tokio::spawn(watch(watched.clone(), Self::reload_and_log));
        Ok(Some(watched))
    }

    /// Looks at what the file says now.
    pub fn with<R>(&self, look: impl FnOnce(&T) -> R) -> R {
        look(&self.current.load().1)
    }

    fn reload_and_log(&self) {
        if let Some(error) = self.unusable.record(self.reload()) {
            tracing::error!(setting = self.key, error, "cannot use the file; its earlier content stays valid");
        }
    }

    /// Reads the file, and parses it if its text has changed. A failure leaves the earlier content in place.
    fn reload(&self) -> anyhow::Result<()> {
        let text = input::decode(&std::fs::read(&self.path)?)?;
        if text != self.current.load().0 {
            let content = (self.parse)(&text)?;
            self.current.store(Arc::new((text, content)));
            tracing::info!(setting = self.key, "the file has changed, and was read again");
        }
        Ok(())
    }
}
