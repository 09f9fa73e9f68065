//! Files with tokens or keys that are read again while the host runs. They are compared by their content, which also
//! notices a folder or a link that was replaced.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use arc_swap::ArcSwap;
use telegraft_ports::input;

/// The content of a file that is read again while the host runs.
pub struct WatchedFile<T> {
    path: PathBuf,
    /// The setting that names the file.
    key: &'static str,
    parse: fn(&str) -> anyhow::Result<T>,
    /// The file's text, and what it says.
    current: ArcSwap<(String, T)>,
}

impl<T> WatchedFile<T> {
    /// Reads the file for the first time. `None` if no file is set.
    pub fn read(
        path: &Path,
        key: &'static str,
        parse: fn(&str) -> anyhow::Result<T>,
    ) -> anyhow::Result<Option<Arc<Self>>> {
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let read = input::text(path).map_err(anyhow::Error::from).and_then(|text| Ok((parse(&text)?, text)));
        let (content, text) = read.with_context(|| cannot_use(path, key))?;
        let current = ArcSwap::from_pointee((text, content));
        Ok(Some(Arc::new(Self { path: path.to_owned(), key, parse, current })))
    }

    /// The setting that names the file.
    pub fn key(&self) -> &'static str {
        self.key
    }

    /// Looks at what the file says now.
    pub fn with<R>(&self, look: impl FnOnce(&T) -> R) -> R {
        look(&self.current.load().1)
    }

    /// Looks at the text that is in use.
    pub fn with_text<R>(&self, look: impl FnOnce(&str) -> R) -> R {
        look(&self.current.load().0)
    }

    /// Reads the file, and parses it if its text has changed. A failure leaves the earlier content in place.
    pub fn reload(&self) -> anyhow::Result<()> {
        self.replace_if_changed().with_context(|| cannot_use(&self.path, self.key))
    }

    fn replace_if_changed(&self) -> anyhow::Result<()> {
        let text = input::decode(&std::fs::read(&self.path)?)?;
        if text != self.current.load().0 {
            let content = (self.parse)(&text)?;
            self.current.store(Arc::new((text, content)));
            tracing::info!(setting = self.key, "the file has changed, and was read again");
        }
        Ok(())
    }
}

fn cannot_use(path: &Path, key: &str) -> String {
    format!("cannot use {} ({key})", path.display())
}
