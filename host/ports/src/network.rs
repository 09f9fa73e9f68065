//! Ranges of IP addresses, as operators write them.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

/// A range of addresses, such as `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    first: IpAddr,
    prefix_bits: u32,
}

/// A range of IPv4.
#[must_use]
pub const fn v4([a, b, c, d]: [u8; 4], bits: u32) -> Network {
    Network { first: IpAddr::V4(Ipv4Addr::new(a, b, c, d)), prefix_bits: bits }
}

/// A range of IPv6, from the first two groups of its addresses.
#[must_use]
pub const fn v6([a, b]: [u16; 2], bits: u32) -> Network {
    Network { first: IpAddr::V6(Ipv6Addr::new(a, b, 0, 0, 0, 0, 0, 0)), prefix_bits: bits }
}

/// Returns an address as a number, shifted so that its first bit is the highest one, and the address's length in bits.
fn left_aligned_bits(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96, 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}

impl Network {
    /// The range of one address.
    #[must_use]
    pub const fn only(address: IpAddr) -> Self {
        let first = address.to_canonical();
        Self { first, prefix_bits: if first.is_ipv4() { 32 } else { 128 } }
    }

    /// Whether the range contains `address`, which must be in its canonical form.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        let (first, size) = left_aligned_bits(self.first);
        let (other, other_size) = left_aligned_bits(address);
        size == other_size && (first ^ other).leading_zeros() >= self.prefix_bits
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        Self::only(address)
    }
}

impl FromStr for Network {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORM: &str = "a network looks like 10.0.0.0/8, fd00::/8 or 10.1.2.3";
        let Some((first, bits)) = text.split_once('/') else {
            return text.parse::<IpAddr>().map(Self::from).map_err(|_| FORM);
        };
        let (first, bits): (IpAddr, u32) = first.parse().ok().zip(bits.parse().ok()).ok_or(FORM)?;
        let (number, size) = left_aligned_bits(first);
        if bits > size || first != first.to_canonical() {
            return Err(FORM);
        }
        if number.checked_shl(bits).unwrap_or(0) != 0 {
            return Err("a network is written with its first address, such as 10.0.0.0/8, not 10.1.2.3/8");
        }
        Ok(Self { first, prefix_bits: bits })
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix_bits)
    }
}
