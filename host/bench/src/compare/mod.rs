//! The comparisons with other systems.

mod etcd;

pub use self::etcd::{CompareArgs, run};
