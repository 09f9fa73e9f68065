//! Limits the calls that each address makes to a project as a visitor: how many in a minute, and how many at a time.
//!
//! The rate is a virtual schedule (GCRA). Each call moves its address's time forward by a minute divided by the limit,
//! and that time may be at most a minute ahead of the present. An address is forgotten once its time has passed.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use telegraft_server_base::refusal::{Cause, Refusal};
use tokio::time::Instant;

const MINUTE: Duration = Duration::from_mins(1);
/// Maximum number of addresses that a host tells apart. All further ones of a project share one limit.
const ADDRESSES_MAX: usize = 1 << 16;
/// Minimum time between two searches for addresses to forget.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// What counts as one client. That is the first 64 bits of an IPv6 address, because one customer has a whole network of
/// that size.
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << 64)).into()),
        ipv4 @ IpAddr::V4(_) => ipv4,
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Client {
    project: String,
    /// `None` for the addresses that share one limit.
    network: Option<IpAddr>,
}

struct Usage {
    /// The time by which the calls so far would have arrived at exactly the rate.
    busy_until: Instant,
    open_calls: u32,
}

#[derive(Default)]
struct UsageTable {
    by_client: HashMap<Client, Usage>,
    swept_at: Option<Instant>,
}

/// A visitor's call that asks for admission.
#[derive(Clone, Copy)]
pub(crate) struct LimitedCall<'a> {
    pub project: &'a str,
    pub address: Option<IpAddr>,
    /// Must not be 0.
    pub calls_per_minute: u32,
    /// Whether it uses up a part of the rate. A lookup that the host makes before the visitor's own call does not.
    pub is_counted: bool,
}

/// Counts a call as open until it is dropped.
pub(crate) struct OpenCall {
    table: Arc<Mutex<UsageTable>>,
    client: Client,
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        if let Some(usage) = self.table.lock().by_client.get_mut(&self.client) {
            usage.open_calls -= 1;
        }
    }
}

/// What the visitors of all projects have used on this host.
#[derive(Default)]
pub(crate) struct VisitorLimits(Arc<Mutex<UsageTable>>);

impl VisitorLimits {
    /// Admits a call, or refuses it because its address has reached a limit.
    pub(crate) fn admit(&self, call: LimitedCall<'_>, now: Instant) -> Result<OpenCall, Refusal> {
        let mut table = self.0.lock();
        if table.swept_at.is_none_or(|swept_at| now >= swept_at + SWEEP_INTERVAL) {
            table.by_client.retain(|_, usage| usage.open_calls > 0 || usage.busy_until > now);
            table.swept_at = Some(now);
        }
        let mut client = Client { project: call.project.to_owned(), network: call.address.map(network_of) };
        if table.by_client.len() >= ADDRESSES_MAX && !table.by_client.contains_key(&client) {
            client.network = None;
        }
        let usage = table.by_client.entry(client.clone()).or_insert(Usage { busy_until: now, open_calls: 0 });
        let limit = call.calls_per_minute;
        let refusal = |rule: &str| {
            let message = format!("a visitor's address may {rule}: try again later (visitors.calls_per_minute)");
            Refusal::new(Cause::Overloaded, message)
        };
        let busy_until = now.max(usage.busy_until) + MINUTE / limit;
        if busy_until > now + MINUTE {
            return Err(refusal(&format!("make {limit} calls a minute")).with_retry_after(busy_until - (now + MINUTE)));
        }
        if usage.open_calls >= limit {
            return Err(refusal(&format!("have {limit} calls open")));
        }
        if call.is_counted {
            usage.busy_until = busy_until;
        }
        usage.open_calls += 1;
        Ok(OpenCall { table: self.0.clone(), client })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn call_from(address: &str) -> LimitedCall<'static> {
        LimitedCall { project: "a", address: Some(address.parse().unwrap()), calls_per_minute: 2, is_counted: true }
    }

    #[test]
    fn each_network_has_its_own_rate_in_each_project() {
        let limits = VisitorLimits::default();
        let now = Instant::now();
        for [first, second, third] in
            [["192.0.2.1", "::ffff:192.0.2.1", "192.0.2.1"], ["2001:db8::1", "2001:db8::2", "2001:db8::3"]]
        {
            let admitted = [first, second, third].map(|address| limits.admit(call_from(address), now).is_ok());
            assert_eq!(admitted, [true, true, false], "{first}");
        }
        for address in ["192.0.2.2", "::ffff:192.0.2.3", "2001:db8:0:1::1"] {
            assert!(limits.admit(call_from(address), now).is_ok(), "{address}");
        }
        assert!(limits.admit(LimitedCall { project: "b", ..call_from("192.0.2.1") }, now).is_ok());
        assert!(limits.admit(call_from("192.0.2.1"), now + MINUTE / 2).is_ok());
    }

    #[test]
    fn a_call_that_stays_open_keeps_counting() {
        let limits = VisitorLimits::default();
        let call = call_from("192.0.2.1");
        let now = Instant::now();
        let open_calls = [limits.admit(call, now).unwrap(), limits.admit(call, now).unwrap()];
        let later = now + 10 * MINUTE;
        assert!(limits.admit(call, later).is_err());
        drop(open_calls);
        assert!(limits.admit(call, later).is_ok());
    }

    #[test]
    fn many_addresses_take_bounded_memory_and_free_nobody_of_the_limit() {
        let limits = VisitorLimits::default();
        let call = call_from("192.0.2.1");
        let now = Instant::now();
        assert!(limits.admit(call, now).is_ok() && limits.admit(call, now).is_ok());
        for number in 0..70_000 {
            drop(limits.admit(LimitedCall { address: Some(Ipv4Addr::from_bits(number).into()), ..call }, now));
        }
        assert_eq!(limits.0.lock().by_client.len(), ADDRESSES_MAX + 1);
        assert!(limits.admit(call, now).is_err());
        assert!(limits.admit(call, now + MINUTE).is_ok());
        assert_eq!(limits.0.lock().by_client.len(), 1);
    }
}
