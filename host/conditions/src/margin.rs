//! How many more failures a cluster can take.

/// How many more failures a cluster can take, as far as one host knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Margin {
    /// How many more hosts can fail, whichever they are, before a machine or the directory takes no writes.
    pub hosts: u32,
    /// The same for whole zones. `None` if all hosts are in one zone.
    pub zones: Option<u32>,
    /// The first few names of the machines with the least margin. The directory's is "the directory".
    pub weakest_machines: Vec<String>,
    /// The number of all machines with that margin.
    pub weakest_count: u32,
    /// The number of machines, with the directory, that have no majority now. If there are any, they are the weakest.
    pub machines_without_majority: u32,
}
