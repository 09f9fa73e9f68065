//! Formats errors for people. An error's own message says only what failed; its [source](Error::source) says why. Code
//! that shows an error, to a person or in a log, passes it to [`chain`], which joins the messages of the error and of
//! all its sources.

use std::{borrow::Cow, error::Error, fmt, iter::successors, sync::Arc};

use crate::anchor;

/// An error together with advice on what to do about it. It is a link in a chain of errors, whose source is the error
/// itself. [`chain`] puts the advice last, after all causes.
#[derive(Debug, thiserror::Error)]
#[error("{advice}")]
pub struct ErrorWithAdvice {
    advice: Cow<'static, str>,
    source: Box<dyn Error + Send + Sync>,
}

impl ErrorWithAdvice {
    /// `advice`: whole sentences, without the last period.
    pub fn new(source: impl Into<Box<dyn Error + Send + Sync>>, advice: impl Into<Cow<'static, str>>) -> Self {
        Self { advice: advice.into(), source: source.into() }
    }
}

/// An error of another crate whose message repeats what its sources say, as SQLite's do. It ends the chain, so that
/// nothing is said twice.
#[derive(Debug)]
pub struct RootCause<E>(pub E);

impl<E: fmt::Display> fmt::Display for RootCause<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<E: fmt::Debug + fmt::Display> Error for RootCause<E> {}

/// What failed, why, and what to do about it: the messages of the error and of all its sources, then all
/// [advice](ErrorWithAdvice) among them.
#[must_use]
pub fn chain(error: &(dyn Error + 'static)) -> String {
    anchor::with_names(&chain_verbatim(error)).into_owned()
}

/// Like [`chain`], but leaves [anchors](anchor) as they are. For a text that replicas store: it must not depend on the
/// host, even if a module has put something into it that looks like one host's anchor.
#[must_use]
pub fn chain_verbatim(error: &(dyn Error + 'static)) -> String {
    let mut causes = String::new();
    let mut advice = String::new();
    for link in successors(Some(error), |&link| link.source()) {
        // A source that is shared through an `Arc` has the type of the `Arc`. Unwrap it, or advice in it would be
        // missed.
        let link: &(dyn Error + 'static) = match link.downcast_ref::<Arc<dyn Error + Send + Sync>>() {
            Some(shared) => &**shared,
            None => link,
        };
        match link.downcast_ref::<ErrorWithAdvice>() {
            Some(advised) => advice = format!(". {}{advice}", advised.advice),
            None if causes.is_empty() => causes = link.to_string(),
            None => causes.push_str(&format!(": {link}")),
        }
    }
    causes + &advice
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::fault::MachineFault;

    #[test]
    fn a_chain_says_each_cause_once_and_the_advice_last() {
        let full = ErrorWithAdvice::new(io::Error::other("the disk is full"), "Free some space");
        let inner = MachineFault::new("cannot write a.db").caused_by(full);
        assert_eq!(chain(&inner), "machine: cannot write a.db: the disk is full. Free some space");
        let outer = MachineFault::new("no copy").caused_by(ErrorWithAdvice::new(inner, "Try another host"));
        assert_eq!(
            chain(&outer),
            "machine: no copy: machine: cannot write a.db: the disk is full. Free some space. Try another host"
        );
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_verbatim_chain_does_not_depend_on_the_folders_of_this_host() {
        let folder = tempfile::tempdir().unwrap();
        let anchored =
            anchor::AnchoredFolder::keep(std::fs::File::open(folder.path()).unwrap(), folder.path()).unwrap();
        let error = io::Error::other(anchored.path().display().to_string());
        assert_eq!(chain(&error), folder.path().display().to_string());
        assert_eq!(chain_verbatim(&error), anchored.path().display().to_string());
    }

    #[test]
    fn an_error_that_repeats_its_source_ends_the_chain() {
        #[derive(Debug, thiserror::Error)]
        #[error("it failed: {0}")]
        struct Repeats(#[source] io::Error);

        let error = MachineFault::new("no copy").caused_by(RootCause(Repeats(io::Error::other("no disk"))));
        assert_eq!(chain(&error), "machine: no copy: it failed: no disk");
    }
}
