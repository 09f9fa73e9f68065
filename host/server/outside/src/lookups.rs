//! The DNS lookups of the names that modules call. Limits how many threads they take: the system's resolver blocks a
//! thread even after its request has timed out, and the host needs the other blocking threads for its files.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, ToSocketAddrs as _},
    sync::Arc,
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use telegraft_ports::overdue::{self, WaitKind};
use tokio::{sync::Semaphore, task::spawn_blocking};

/// Maximum number of lookups at a time.
const CONCURRENT_LOOKUPS_MAX: usize = 64;

/// A name's addresses, or why it has none.
type LookupResult = Result<Vec<IpAddr>, String>;

/// The lookups of one host. Requests for the same name share one, so a slow name takes one thread.
pub struct Lookups {
    permits: Arc<Semaphore>,
    running: Mutex<BTreeMap<String, Shared<BoxFuture<'static, LookupResult>>>>,
}

impl Default for Lookups {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(CONCURRENT_LOOKUPS_MAX)), running: Mutex::default() }
    }
}

/// Asks the system's resolver. Blocks.
pub fn system_lookup(name: &str) -> io::Result<Vec<IpAddr>> {
    let _wait = overdue::begin(WaitKind::Names);
    Ok((name, 0).to_socket_addrs()?.map(|found| found.ip()).collect())
}

impl Lookups {
    /// Resolves a name with the blocking `resolver`, or joins the lookup of that name that is already running.
    pub async fn resolve(
        self: Arc<Self>,
        name: &str,
        resolver: impl FnOnce(&str) -> io::Result<Vec<IpAddr>> + Send + 'static,
    ) -> LookupResult {
        let running = self.running.lock().get(name).cloned();
        if let Some(lookup) = running {
            return lookup.await;
        }
        let permit = self.permits.clone().acquire_owned().await;
        let lookups = self.clone();
        let owned_name = name.to_owned();
        let look_up = move || {
            let result = resolver(&owned_name).map_err(|error| error.to_string());
            lookups.running.lock().remove(&owned_name);
            drop(permit);
            result
        };
        let start = || spawn_blocking(look_up).map(|ended| ended.map_err(|error| error.to_string())?).boxed().shared();
        // Another request may have started the same lookup while this one waited for its permit.
        let lookup = self.running.lock().entry(name.to_owned()).or_insert_with(start).clone();
        lookup.await
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::{sync::RwLock, task::unconstrained};

    use super::*;

    #[tokio::test]
    async fn abandoned_lookups_keep_their_turns_and_one_name_takes_one() {
        let lookups = Arc::new(Lookups::default());
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write().await;
        let find = |name: String| {
            let lookups = lookups.clone();
            let gate = gate.clone();
            let ask = move |_: &str| {
                drop(gate.blocking_read());
                Ok(vec![Ipv4Addr::LOCALHOST.into()])
            };
            unconstrained(async move { lookups.resolve(&name, ask).await })
        };
        for (names, turns_left) in [(1, CONCURRENT_LOOKUPS_MAX - 1), (2 * CONCURRENT_LOOKUPS_MAX, 0)] {
            for number in 0..2 * CONCURRENT_LOOKUPS_MAX {
                assert_eq!(find((number % names).to_string()).now_or_never(), None);
            }
            assert_eq!(lookups.permits.available_permits(), turns_left);
            assert_eq!(lookups.running.lock().len(), CONCURRENT_LOOKUPS_MAX - turns_left);
        }
        drop(closed);
        for name in ["0", "another"] {
            assert_eq!(find(name.to_owned()).await, Ok(vec![Ipv4Addr::LOCALHOST.into()]));
        }
    }
}
