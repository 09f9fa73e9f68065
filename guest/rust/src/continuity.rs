//! The breaks in a machine's service. In a component these are not functions of `Store`, so that only a module that
//! uses them imports `continuity`.

use crate::Query;
#[cfg(target_family = "wasm")]
use crate::bindings::telegraft::machine::continuity;

impl Query<'_> {
    /// When the machine last resumed taking writes, after an election, a restart, a migration or a restore. In
    /// microseconds since the Unix epoch, and never later than [`Query::now_us`].
    ///
    /// Nobody can renew a lease during such a break, so count a lease from this time if its last renewal is earlier.
    pub fn serving_since_us(&self) -> u64 {
        #[cfg(target_family = "wasm")]
        return continuity::serving_since_us();
        #[cfg(not(target_family = "wasm"))]
        self.store.continuity().serving_since_us
    }

    /// A number below 2^53 that grows whenever the machine's history may have gone back, as with a restore. Together
    /// with [`Query::index`] it orders all writes, so the pair is a fencing token.
    pub fn generation(&self) -> u64 {
        #[cfg(target_family = "wasm")]
        return continuity::generation();
        #[cfg(not(target_family = "wasm"))]
        self.store.continuity().generation
    }
}
