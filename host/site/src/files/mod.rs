//! The files that users upload (docs/modules/files.md).
//!
//! | file | owns |
//! |---|---|
//! | `storage` | which `[files]` of a project are valid |
//! | `offer` | what an upload says of its file, and the type that its bytes show |
//! | `link` | the form of a link |
//! | `served` | the head of a download, and that no file runs in a browser |

mod link;
mod offer;
mod served;
mod storage;
#[cfg(test)]
mod tests;

pub use self::{
    link::{FileId, Link, PATH},
    offer::{UploadRequest, detect_type},
    served::FileDownload,
    storage::{check, is_name},
};
