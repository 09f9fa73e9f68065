//! Decides for each kind of record which version a restore to an earlier moment gives: that of the moment, or the
//! newest.

use telegraft_proto::internal::RuleKind;

/// A kind of record in a backup.
#[derive(Clone, Copy)]
pub(crate) enum RecordKind {
    /// A token, a grant, a role, a signer, or a key of the stored configuration.
    Access,
    Rule(RuleKind),
    DefaultLimits,
    Template,
    Webhook,
}

/// The version of a record that a restore gives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RestorePolicy {
    /// The newest. The record gives access, so reviving an older version is as dangerous as reviving a removed record.
    Newest,
    /// The newest, if the record existed at the restore's moment.
    NewestIfExisted,
    /// That of the moment.
    OfMoment,
    /// That of the moment, without what the newest has closed.
    Narrowed,
}

impl RecordKind {
    /// Which version of a record of this kind a restore gives. Records that give access are restored in their newest
    /// version, so that a restore does not undo a revocation.
    pub(crate) fn restore_policy(self) -> RestorePolicy {
        match self {
            Self::Access | Self::Rule(RuleKind::Destination | RuleKind::Secret | RuleKind::Unspecified) => {
                RestorePolicy::Newest
            }
            Self::Webhook => RestorePolicy::NewestIfExisted,
            Self::Rule(RuleKind::Setting) | Self::DefaultLimits | Self::Template => RestorePolicy::OfMoment,
            Self::Rule(RuleKind::Project) => RestorePolicy::Narrowed,
        }
    }

    /// The kind of the record that a tombstone with this key stands for.
    pub(crate) fn from_tombstone_key(key: &str) -> Self {
        match key.split(' ').next().unwrap_or_default() {
            "destination" => Self::Rule(RuleKind::Destination),
            "secret" => Self::Rule(RuleKind::Secret),
            "setting" => Self::Rule(RuleKind::Setting),
            "project" => Self::Rule(RuleKind::Project),
            "template" => Self::Template,
            "webhook" => Self::Webhook,
            _ => Self::Access,
        }
    }

    /// Whether a restore needs the records of its moment.
    pub(crate) fn depends_on_moment(self) -> bool {
        self.restore_policy() != RestorePolicy::Newest
    }

    /// Chooses which of two sets of records of this kind a restore begins with.
    pub(crate) fn choose<T>(self, newest: T, of_moment: T) -> T {
        if self.depends_on_moment() { of_moment } else { newest }
    }
}
