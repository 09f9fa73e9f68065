//! A link is `/_telegraft/files/GROUP/ID/UNTIL/show?PROOF`, or has `save` in place of `show`. Its proof covers its
//! path.

use std::fmt;

/// The path to which files are uploaded, and with which links begin.
pub const PATH: &str = "/_telegraft/files";

/// The random id of a file. Ids sort like their texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileId(pub u128);

impl FileId {
    /// The id with exactly this text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16).ok().map(Self).filter(|id| id.to_string() == text)
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// What a link allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The group of the file's machine.
    pub group: u64,
    /// The file.
    pub id: FileId,
    /// When it expires, in seconds since the Unix epoch.
    pub until_s: u64,
    /// Whether a browser saves the file even if it could show it.
    pub is_download: bool,
}

impl Link {
    /// Its path.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{PATH}/{}/{}/{}/{}", self.group, self.id, self.until_s, if self.is_download { "save" } else { "show" })
    }

    /// The link with exactly this path.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        let mut parts = path.strip_prefix(PATH)?.split('/').skip(1);
        let link = Self {
            group: parts.next()?.parse().ok()?,
            id: FileId::parse(parts.next()?)?,
            until_s: parts.next()?.parse().ok()?,
            is_download: parts.next()? == "save",
        };
        (link.path() == path).then_some(link)
    }
}
