//! Decides for each kind of record which version a restore to an earlier moment gives: that of the moment, or the
//! newest.

use telegraft_proto::internal::RuleKind;

/// A kind of record in a backup.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    /// A token, a grant, a role or a signer.
    Access,
    Rule(RuleKind),
    DefaultLimits,
    Template,
    Webhook,
}

/// The version of a record that a restore gives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Vintage {
    /// The newest. The record gives access, so reviving an older version is as dangerous as reviving a removed record.
    Newest,
    /// The newest, if the record existed at the restore's moment.
    NewestIfExisted,
    /// That of the moment.
    OfMoment,
    /// That of the moment, without what the newest has closed.
    Narrowed,
}

impl Kind {
    pub(crate) fn vintage(self) -> Vintage {
        match self {
            Self::Access | Self::Rule(RuleKind::Destination | RuleKind::Secret | RuleKind::Unspecified) => {
                Vintage::Newest
            }
            Self::Webhook => Vintage::NewestIfExisted,
            Self::Rule(RuleKind::Setting) | Self::DefaultLimits | Self::Template => Vintage::OfMoment,
            Self::Rule(RuleKind::Project) => Vintage::Narrowed,
        }
    }

    /// The kind of the record that a tombstone with this key stands for.
    pub(crate) fn of_key(key: &str) -> Self {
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
    pub(crate) fn is_dated(self) -> bool {
        self.vintage() != Vintage::Newest
    }

    /// Chooses which of two sets of records of this kind a restore begins with.
    pub(crate) fn choose<T>(self, newest: T, of_moment: T) -> T {
        if self.is_dated() { of_moment } else { newest }
    }
}
