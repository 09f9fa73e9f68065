//! Shares a route's rate among its callers, and finds their addresses behind proxies.
//!
//! The limiter is a virtual schedule (GCRA): each admitted request moves a time forward by `1 / rate` seconds. Any
//! caller may move that time up to one second ahead of the present. A caller that has had less than its share may move
//! it a further second ahead, which makes the others wait. So a lone caller gets the whole rate, and over time all
//! callers together get no more.

use std::{
    collections::HashMap,
    mem::take,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use http::HeaderMap;
use telegraft_ports::network::Network;
use tokio::time::Instant;

const SECOND: Duration = Duration::from_secs(1);

/// Whose share a request uses: a name, an address, or both.
#[derive(PartialEq, Eq, Hash)]
pub struct Sender(String, Option<IpAddr>);

impl Sender {
    /// An IPv6 address counts by its first 64 bits, because one customer has a whole network of that size.
    pub fn new(name: &str, address: Option<IpAddr>) -> Self {
        let network = |address| match address {
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << 64)).into()),
            IpAddr::V4(_) => address,
        };
        Self(name.to_owned(), address.map(network))
    }
}

/// Limits the requests of one route, or the sign-ins of one project, and shares the rate among their senders.
pub struct RateLimiter {
    /// The time by which the requests admitted so far would have arrived at exactly the rate.
    busy_until: Instant,
    /// When the present window of one second began.
    window_start: Instant,
    /// The number of admitted requests of each sender in the present window, and in the one before. Only admitted
    /// requests are recorded, so the rate bounds the size of these maps.
    present: HashMap<Sender, usize>,
    previous: HashMap<Sender, usize>,
}

impl RateLimiter {
    /// A limiter that has had no requests before `now`.
    pub fn new(now: Instant) -> Self {
        Self { busy_until: now, window_start: now, present: HashMap::new(), previous: HashMap::new() }
    }

    /// Returns whether a request is admitted, and counts it if so. `rate`, in requests per second, must not be 0.
    pub fn admit(&mut self, rate: u32, sender: Sender, now: Instant) -> bool {
        if now >= self.window_start + SECOND {
            self.previous = take(&mut self.present);
            self.window_start = now;
        }
        let admitted = self.present.get(&sender).copied().unwrap_or(0);
        let senders = self.present.len().max(self.previous.len());
        let is_new = admitted == 0 && !self.previous.contains_key(&sender);
        // One share stays free for new callers.
        let is_below_share = is_new || (senders > 1 && admitted < rate as usize / (senders + 1));
        let next = now.max(self.busy_until) + SECOND / rate;
        let ahead_max = if is_below_share { 2 * SECOND } else { SECOND };
        if next > now + ahead_max {
            return false;
        }
        self.busy_until = next;
        self.present.insert(sender, admitted + 1);
        true
    }
}

/// The client of a request that has come from `peer`. Each proxy appends its own peer to `x-forwarded-for`, so the list
/// counts from its end, and only as far as trusted `proxies` have written it.
pub fn client_address(peer: IpAddr, headers: &HeaderMap, proxies: &[Network]) -> IpAddr {
    let lines = headers.get_all("x-forwarded-for").into_iter().rev();
    let parse = |entry: &[u8]| -> Option<IpAddr> {
        let entry = str::from_utf8(entry).ok()?.trim();
        entry.parse().ok().or_else(|| entry.parse::<SocketAddr>().ok().map(|address| address.ip()))
    };
    let mut client = peer;
    for earlier in lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')).map_while(parse) {
        if !proxies.iter().any(|proxy| proxy.contains(client)) {
            break;
        }
        client = earlier.to_canonical();
    }
    client
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What callers get in a minute, each of which sends a request every so many milliseconds.
    fn admitted<const N: usize>(rate: u32, pauses_ms: [u64; N]) -> [u32; N] {
        let start = Instant::now();
        let mut used = RateLimiter::new(start);
        let mut counts = [0; N];
        for ms in 0..60_000_u64 {
            for (caller, _) in pauses_ms.iter().enumerate().filter(|(_, pause)| ms.is_multiple_of(**pause)) {
                let sender = Sender::new(&caller.to_string(), None);
                counts[caller] += u32::from(used.admit(rate, sender, start + Duration::from_millis(ms)));
            }
        }
        assert!((60 * rate..=62 * rate).contains(&counts.iter().sum::<u32>()), "{counts:?}");
        counts
    }

    #[test]
    fn a_flood_gets_only_what_other_callers_leave() {
        assert!(admitted(100, [2])[0] >= 6_000);
        assert_eq!(admitted(100, [2, 2, 100, 5_000])[2..], [600, 12]);
        assert!(admitted(100, [2, 10])[1] >= 60 * 33);
        assert_eq!(admitted(1, [2, 5_000])[1], 12);
    }

    #[test]
    fn only_trusted_proxies_name_a_client() {
        let proxies: [Network; 1] = ["10.0.0.0/8".parse().unwrap()];
        for (peer, lines, client) in [
            ("192.0.2.1", "192.0.2.9", "192.0.2.1"),
            ("10.0.0.1", "192.0.2.9, 192.0.2.1, 10.0.0.2", "192.0.2.1"),
            ("10.0.0.1", "192.0.2.9\n192.0.2.1:5000", "192.0.2.1"),
            ("10.0.0.1", "é, ::ffff:192.0.2.1", "192.0.2.1"),
            ("10.0.0.1", "[2001:db8::1]:5000", "2001:db8::1"),
            ("10.0.0.1", "192.0.2.9, unknown", "10.0.0.1"),
        ] {
            let mut headers = HeaderMap::new();
            for line in lines.lines() {
                headers.append("x-forwarded-for", http::HeaderValue::from_bytes(line.as_bytes()).unwrap());
            }
            assert_eq!(client_address(peer.parse().unwrap(), &headers, &proxies).to_string(), client, "{lines}");
        }
        let [one, near, far] =
            ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"].map(|one| Sender::new("", one.parse().ok()));
        assert!(one == near && one != far);
    }
}
