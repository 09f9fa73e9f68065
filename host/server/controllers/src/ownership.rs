//! What the runtime must know of the cluster. The replicas lie in a layer above this crate, which implements the trait.

use futures::stream::BoxStream;

/// Says which work is this host's. All methods are cheap, and none blocks.
pub trait Ownership: Send + Sync + 'static {
    /// Whether this host has the cluster's duties.
    fn has_duties(&self) -> bool;

    /// Yields whenever [`Self::has_duties`] may have changed.
    fn duty_changes(&self) -> BoxStream<'static, ()>;

    /// Begins to pass the duties to the next host that can take them. Does nothing if there is none.
    fn pass_duties_on(&self);

    /// Whether this host leads the machine of a group.
    fn leads_machine(&self, group: u64) -> bool;

    /// The name of the machine of a group.
    fn machine_name(&self, group: u64) -> String;
}
