//! Shares a route's rate among its callers.
//!
//! The limiter is a virtual schedule (GCRA): each admitted request moves a time forward by `1 / rate` seconds. Any
//! caller may move that time up to one second ahead of the present. A caller that has had less than its share may move
//! it a further second ahead, which makes the others wait. So a lone caller gets the whole rate, and over time all
//! callers together get no more.

use std::{collections::HashMap, mem::take, net::IpAddr, time::Duration};

use telegraft_server_access::visitor_limits::network_of;
use tokio::time::Instant;

const SECOND: Duration = Duration::from_secs(1);

/// Whose share a request uses: a name, an address, or both.
#[derive(PartialEq, Eq, Hash)]
pub struct Sender(String, Option<IpAddr>);

impl Sender {
    /// An address counts by its [network](network_of).
    pub fn new(name: &str, address: Option<IpAddr>) -> Self {
        Self(name.to_owned(), address.map(network_of))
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
    fn the_addresses_of_one_ipv6_network_are_one_sender() {
        let [one, near, far] =
            ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"].map(|one| Sender::new("", one.parse().ok()));
        assert!(one == near && one != far);
    }
}
