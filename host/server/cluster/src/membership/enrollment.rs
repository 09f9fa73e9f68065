//! What [joining](super::joining) needs of a host with managed certificates, which must get its credentials before it can
//! ask to be admitted.

use futures::future::BoxFuture;

use super::newcomer::Newcomer;

/// The ways in which a host that is no member gets its credentials.
pub trait Enrollment: Send + Sync {
    /// The peer addresses in the host's join token. Empty if it has none that can be read.
    fn token_addresses(&self) -> Vec<String>;

    /// Whether the host has the credentials of the cluster that has made its join token.
    fn is_token_from_own_cluster(&self) -> bool;

    /// Whether the host has the credentials of an existing cluster.
    fn is_enrolled(&self) -> bool;

    /// Whether the host has a join token or a recovery file, with which it can [enroll](Self::enroll).
    fn can_enroll(&self) -> bool;

    /// Asks the hosts at `addresses` until one has given this host its credentials. Tells `newcomer` why it waits. May
    /// be canceled at any time.
    ///
    /// # Errors
    ///
    /// Fails if the cluster refuses the host for good, or if the credentials cannot be stored.
    fn enroll<'a>(&'a self, addresses: &'a [String], newcomer: &'a Newcomer) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Whether the host creates a cluster without waiting for `telegraft cluster init`.
    fn creates_at_once(&self) -> bool;

    /// Why the host must not create a cluster; `None` if it may. It must not if a host at one of the `addresses` may be
    /// a member of one. With `must_all_answer`, that includes a host which cannot be reached.
    fn reason_not_to_create<'a>(
        &'a self,
        addresses: &'a [String],
        must_all_answer: bool,
    ) -> BoxFuture<'a, Option<String>>;

    /// Stores the credentials of the cluster that the host is about to create. Returns that cluster's name, which is
    /// empty if the settings decide. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the credentials cannot be stored.
    fn prepare_creation(&self) -> anyhow::Result<String>;
}
