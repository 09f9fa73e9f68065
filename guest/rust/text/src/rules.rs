//! The versions of the rules for texts.

/// A version of the rules. An index keeps the spellings with which it was created. All else follows the version of the
/// engine, which is the latest unless it replays the log of an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    /// Those of the release e3f8f8e4.
    First,
    /// With the spellings of different keyboards, and with bounds on what a long text costs.
    Latest,
}

impl Rules {
    /// What follows the names of the functions that split texts by these rules.
    pub(crate) fn suffix(self) -> &'static str {
        match self {
            Self::First => "",
            Self::Latest => "2",
        }
    }
}
