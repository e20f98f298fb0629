//! Addresses that members advertise to each other, as `host:port`.

use std::net::IpAddr;

/// Checks that an address can be advertised: it has a host and a valid port, and is not a wildcard address. Does not connect.
///
/// # Errors
/// A message that describes the problem.
pub fn check(addr: &str) -> Result<(), String> {
    let Some((host, port)) = addr.rsplit_once(':').filter(|(host, _)| !host.is_empty()) else {
        return Err(format!("{addr:?} is not host:port"));
    };
    if port.parse::<u16>().ok().is_none_or(|port| port == 0) {
        return Err(format!("{addr} has no valid port"));
    }
    if ip(host).is_some_and(|ip| ip.is_unspecified()) {
        return Err(format!(
            "{addr} is only valid for listening; set an address that other machines can reach with --advertise"
        ));
    }
    Ok(())
}

/// Returns whether an address always refers to the local machine.
#[must_use]
pub fn is_loopback(addr: &str) -> bool {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    host == "localhost" || ip(host).is_some_and(|ip| ip.is_loopback())
}

/// Returns the host and the port of an address. The host of IPv6 keeps its brackets.
#[must_use]
pub fn split(addr: &str) -> (&str, &str) {
    addr.rsplit_once(':').unwrap_or((addr, ""))
}

/// Returns whether two addresses are equal. One host name may be a prefix of the other: `shkv-0.shkv:7400` equals
/// `shkv-0.shkv.default.svc.cluster.local:7400`.
#[must_use]
pub fn is_same(one: &str, other: &str) -> bool {
    let (Some((host, port)), Some((other_host, other_port))) = (one.rsplit_once(':'), other.rsplit_once(':')) else {
        return false;
    };
    let begins = |long: &str, short: &str| long.strip_prefix(short).is_some_and(|rest| rest.starts_with('.'));
    let is_name = ip(host).is_none() && ip(other_host).is_none();
    port == other_port && (host == other_host || is_name && (begins(host, other_host) || begins(other_host, host)))
}

fn ip(host: &str) -> Option<IpAddr> {
    host.trim_start_matches('[').trim_end_matches(']').parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_addresses_are_refused() {
        for good in ["a:7401", "10.0.0.1:1", "[::1]:7401", "127.0.0.1:65535"] {
            assert_eq!(check(good), Ok(()));
        }
        for bad in ["", "a", ":7401", "a:", "a:0", "a:65536", "0.0.0.0:7401", "[::]:7401"] {
            assert!(check(bad).is_err(), "{bad}");
        }
        assert!(is_loopback("localhost:1") && is_loopback("127.3.2.1:1") && is_loopback("[::1]:1"));
        assert!(!is_loopback("a:1") && !is_loopback("10.0.0.1:1"));
    }

    #[test]
    fn host_names_may_be_shortened() {
        assert!(is_same("shkv-0.shkv:7400", "shkv-0.shkv.default.svc.cluster.local:7400"));
        assert!(is_same("a.lan:1", "a:1") && is_same("10.0.0.1:1", "10.0.0.1:1"));
        for (one, other) in [("a:1", "a:2"), ("shkv-1:1", "shkv-10:1"), ("10.0:1", "10.0.0.1:1"), ("a", "a")] {
            assert!(!is_same(one, other), "{one} {other}");
        }
    }
}
