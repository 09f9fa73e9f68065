//! Why a transfer has failed, in words for its user.

use telegraft_ports::sizes::format_size;
use telegraft_server_base::refusal::Refusal;

/// The failure of an upload or a download.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The cluster has refused a step.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The link has no valid proof.
    #[error("this link has expired, or is not valid: load the page again")]
    BadLink,
    /// The file is deleted, or its machine is dropped.
    #[error("the project no longer has this file")]
    Gone,
    /// Other transfers hold the memory.
    #[error("this host is busy with other files: try again")]
    Busy,
    /// Has what could not be done, such as `read`.
    #[error(
        "the file cannot be {0}, because its bucket or folder has failed: try again later. `telegraft status` says why"
    )]
    Storage(&'static str),
    /// The body ended early.
    #[error("the upload broke off: send the file again")]
    BrokeOff,
    /// The body has stalled, or has not arrived within `attach_within`.
    #[error("the upload has taken too long: send the file again")]
    TooSlow,
    /// The machine has no room for the file.
    #[error(transparent)]
    OverQuota(#[from] QuotaExcess),
    /// The machine has too many uploads that wait.
    #[error("too many uploads are not attached: try again later")]
    TooMany,
}

/// Why a machine has no room for a file. All sizes are in bytes.
#[derive(Debug, thiserror::Error)]
pub enum QuotaExcess {
    /// The file does not fit beside the machine's other files.
    #[error(
        "the file exceeds the quota of {}, of which {used_bytes} bytes are used. Interrupted and unattached uploads may \
         count until they expire (`attach_within`): try again after that, before you delete any file",
        format_size(*.quota)
    )]
    Files {
        /// The machine's quota.
        quota: u64,
        /// The size of the files that count for it.
        used_bytes: u64,
    },
    /// The deleted files, which wait for their removal, have used up their budget.
    #[error(
        "deleted files still take {deleted_bytes} bytes, and so have used up their budget of {}: try again when \
         their bytes have been removed. A larger `quota` in [files] raises the budget at once, and a shorter \
         `keep_deleted` removes them sooner (docs/modules/files.md#removal)",
        format_size(*.budget)
    )]
    DeletedFiles {
        /// The budget.
        budget: u64,
        /// The size of the deleted files.
        deleted_bytes: u64,
    },
}
