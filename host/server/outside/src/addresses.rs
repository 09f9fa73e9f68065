//! Which IP addresses a request may reach: public ones, and those of networks that an operator has named.

use std::net::{IpAddr, Ipv6Addr};

pub use telegraft_ports::network::Network;
use telegraft_ports::network::{v4, v6};

/// The addresses of this computer.
pub const LOOPBACK: [Network; 2] = [v4([127, 0, 0, 0], 8), Network::only(IpAddr::V6(Ipv6Addr::LOCALHOST))];

/// The ranges that are not those of public servers (RFC 6890 and its updates), with their kinds.
const SPECIAL_RANGES: [(Network, &str); 22] = [
    (LOOPBACK[0], "loopback"),
    (LOOPBACK[1], "loopback"),
    (v4([10, 0, 0, 0], 8), "private"),
    (v4([100, 64, 0, 0], 10), "private"),
    (v4([172, 16, 0, 0], 12), "private"),
    (v4([192, 168, 0, 0], 16), "private"),
    (v6([0xfc00, 0], 7), "private"),
    (v4([169, 254, 0, 0], 16), "link-local"),
    (v6([0xfe80, 0], 10), "link-local"),
    (v4([0, 0, 0, 0], 8), RESERVED),
    // Azure's virtual machines reach their platform there.
    (v4([168, 63, 129, 16], 32), RESERVED),
    (v4([192, 0, 0, 0], 24), RESERVED),
    (v4([192, 0, 2, 0], 24), RESERVED),
    (v4([192, 88, 99, 0], 24), RESERVED),
    (v4([198, 18, 0, 0], 15), RESERVED),
    (v4([198, 51, 100, 0], 24), RESERVED),
    (v4([203, 0, 113, 0], 24), RESERVED),
    (v4([224, 0, 0, 0], 3), RESERVED),
    (v6([0x2001, 0], 23), RESERVED),
    (v6([0x2001, 0xdb8], 32), RESERVED),
    (v6([0x2002, 0], 16), RESERVED),
    (v6([0x3fff, 0], 20), RESERVED),
];
const RESERVED: &str = "reserved";
/// All public addresses of IPv6 are in this range.
const GLOBAL_UNICAST: Network = v6([0x2000, 0], 3);
/// Addresses that a gateway translates to the IPv4 address in their last bytes (RFC 6052).
const NAT64_RANGE: Network = v6([0x64, 0xff9b], 96);

/// The kind of an address that is not public, such as "private". `None` for a public address.
fn special_kind(address: IpAddr) -> Option<&'static str> {
    // A NAT64 address is judged by the IPv4 address that it leads to.
    let address = match address {
        IpAddr::V6(outer) if NAT64_RANGE.contains(address) => {
            let [.., a, b, c, d] = outer.octets();
            IpAddr::from([a, b, c, d])
        }
        _ => address,
    };
    let listed = SPECIAL_RANGES.iter().find(|(network, _)| network.contains(address)).map(|(_, kind)| *kind);
    listed.or((address.is_ipv6() && !GLOBAL_UNICAST.contains(address)).then_some(RESERVED))
}

/// The addresses that a request may reach.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// All, for a URL that an operator has given.
    Everything,
    /// Public addresses, and those of these networks.
    PublicAnd(Vec<Network>),
}

/// An address is out of reach. The error gives only its kind, so that modules cannot map the hosts' network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a {0} address")]
pub struct OutOfReach(&'static str);

impl Reach {
    /// Refuses an address that is neither public nor in one of the allowed networks.
    pub(super) fn check(&self, address: IpAddr) -> Result<(), OutOfReach> {
        let Self::PublicAnd(networks) = self else { return Ok(()) };
        let address = address.to_canonical();
        if networks.iter().any(|network| network.contains(address)) {
            return Ok(());
        }
        match special_kind(address) {
            Some(kind) => Err(OutOfReach(kind)),
            None => Ok(()),
        }
    }

    /// Keeps the addresses of a name that are within reach. Fails if the name has addresses, but none within reach.
    pub(super) fn reachable_among(&self, addresses: &[IpAddr]) -> Result<Vec<IpAddr>, OutOfReach> {
        let selected: Vec<_> = addresses.iter().copied().filter(|address| self.check(*address).is_ok()).collect();
        match addresses.first() {
            Some(first) if selected.is_empty() => self.check(*first).map(|()| selected),
            _ => Ok(selected),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reach(networks: &[&str]) -> Reach {
        Reach::PublicAnd(networks.iter().map(|text| text.parse().unwrap()).collect())
    }

    fn kind(reach: &Reach, address: &str) -> &'static str {
        reach.check(address.parse().unwrap()).err().map_or("allowed", |refused| refused.0)
    }

    #[test]
    fn only_public_addresses_are_within_reach_by_default() {
        for (expected, addresses) in [
            ("loopback", "127.0.0.1 127.255.255.255 ::1 ::ffff:127.0.0.1 64:ff9b::7f00:1"),
            ("private", "10.0.0.0 172.16.0.1 172.31.255.255 192.168.1.1 100.64.0.1 fd00::1 ::ffff:10.0.0.1"),
            ("link-local", "169.254.0.1 fe80::1 ::ffff:169.254.0.1 64:ff9b::a9fe:1"),
            ("reserved", "0.0.0.0 0.1.2.3 :: ::7f00:1 224.0.0.1 255.255.255.255 ff02::1 fec0::1 198.19.0.1"),
            ("reserved", "2002:7f00:1:: 2001::1 2001:db8::1 64:ff9b:1::1 ::ffff:0:7f00:1 192.0.0.1"),
            ("allowed", "11.0.0.0 172.15.255.255 172.32.0.0 100.128.0.0 223.255.255.255 ::ffff:11.0.0.1"),
            ("allowed", "2600::1 2001:200::1 64:ff9b::b00:1"),
        ] {
            for address in addresses.split(' ') {
                assert_eq!(kind(&reach(&[]), address), expected, "{address}");
                assert_eq!(kind(&Reach::Everything, address), "allowed");
            }
        }
    }

    #[test]
    fn a_named_network_adds_only_its_own_addresses() {
        let named = reach(&["10.1.0.0/16", "fd00::5"]);
        let kinds = ["10.1.255.255", "::ffff:10.1.0.1", "fd00::5", "10.2.0.0", "fd00::4", "a01::", "127.0.0.1"];
        let expected = ["allowed", "allowed", "allowed", "private", "private", "reserved", "loopback"];
        assert_eq!(kinds.map(|address| kind(&named, address)), expected);
    }

    #[test]
    fn a_name_with_several_addresses_keeps_those_within_reach() {
        let [private, public] = ["10.0.0.1", "11.0.0.1"].map(|text| text.parse().unwrap());
        assert_eq!(reach(&[]).reachable_among(&[private, public]), Ok(vec![public]));
        assert_eq!(reach(&[]).reachable_among(&[private]), Err(OutOfReach("private")));
    }

    #[test]
    fn malformed_networks_are_refused() {
        for text in ["", "10", "10.0.0.0/33", "10.0.0.1/8", "10.0.0.0/", "::/129", "::ffff:10.0.0.0/104", "a.b/8"] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
        assert_eq!("::ffff:10.0.0.1".parse::<Network>().unwrap().to_string(), "10.0.0.1/32");
    }
}
