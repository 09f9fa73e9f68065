//! The files that users upload (docs/modules/files.md).
//!
//! | file | owns |
//! |---|---|
//! | `storage` | which `[files]` of a project are valid, and why a new storage is not |
//! | `offer` | what an upload says of its file, and the type that its bytes show |
//! | `link` | the form of a link |
//! | `download` | the head of a download, and that no file runs in a browser |

mod download;
mod link;
mod offer;
mod storage;
#[cfg(test)]
mod tests;

pub use self::{
    download::FileDownload,
    link::{FileId, Link, PATH},
    offer::{UploadRequest, detect_type},
    storage::{MissingFile, check, describe_place, is_name},
};
