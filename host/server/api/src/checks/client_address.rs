//! Finds the address of a request's client behind the proxies of `web.trusted_proxies`.

use std::net::{IpAddr, SocketAddr};

use http::{Extensions, HeaderMap};
use telegraft_ports::network::Network;
use telegraft_server_member::host::state::HostState;
use telegraft_server_transport::listen::Remote;

/// The client of a request; `None` if the request has not come over a connection.
pub fn of_request(host: &HostState, headers: &HeaderMap, extensions: &Extensions) -> Option<IpAddr> {
    let peer = extensions.get::<Remote>()?.address().ip();
    Some(client_address(peer, headers, &trusted_proxies(host)))
}

/// The peer of a request, if that names another client and is no trusted proxy.
pub fn untrusted_proxy(host: &HostState, headers: &HeaderMap, extensions: &Extensions) -> Option<IpAddr> {
    let peer = extensions.get::<Remote>()?.address().ip();
    let is_trusted = trusted_proxies(host).iter().any(|proxy| proxy.contains(peer));
    (headers.contains_key("x-forwarded-for") && !is_trusted).then_some(peer.to_canonical())
}

fn trusted_proxies(host: &HostState) -> Vec<Network> {
    let settings = host.live_settings();
    settings.web.trusted_proxies.iter().filter_map(|one| one.parse().ok()).collect()
}

/// The client of a request that has come from `peer`. Each proxy appends its own peer to `x-forwarded-for`, so the list
/// counts from its end, and only as far as trusted `proxies` have written it.
fn client_address(peer: IpAddr, headers: &HeaderMap, proxies: &[Network]) -> IpAddr {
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
    }
}
