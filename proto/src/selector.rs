//! A name or a prefix: the text by which requests, records and commands say which machines they are about.

/// The name of one machine, or `PREFIX*` for all whose names begin with `PREFIX`. The text need not have been checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Selector<'t>(pub &'t str);

impl<'t> Selector<'t> {
    /// What comes before the final `*`; `None` for a name.
    #[must_use]
    pub fn prefix(self) -> Option<&'t str> {
        self.0.strip_suffix('*')
    }

    /// Whether it is `PREFIX*` or `*`.
    #[must_use]
    pub fn is_prefix(self) -> bool {
        self.prefix().is_some()
    }

    /// The name, or the prefix without any `*` at its end. Unlike [`prefix`](Self::prefix), it hides that `a**` is
    /// malformed.
    #[must_use]
    pub fn stem(self) -> &'t str {
        self.0.trim_end_matches('*')
    }

    /// Whether it has the machine with a name, or all machines of another prefix.
    #[must_use]
    pub fn covers(self, machines: &str) -> bool {
        self.prefix().map_or(self.0 == machines, |prefix| machines.starts_with(prefix))
    }

    /// Whether it has machines in common with another name or prefix.
    #[must_use]
    pub fn overlaps(self, machines: &str) -> bool {
        self.covers(machines) || Selector(machines).covers(self.0)
    }
}
