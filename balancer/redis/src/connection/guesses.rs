//! Limits the rate at which an address can try passwords, over all its connections. Pure.

use crate::script::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;
use tokio::time::Instant;

/// Time by which a wrong password delays its reply, and those to later attempts from its address.
const PENALTY: Duration = Duration::from_millis(100);
/// Delay above which attempts are refused. It bounds the number of connections that wait.
const DELAY_MAX: Duration = Duration::from_secs(20);
/// Maximum number of addresses with a delay of their own. Further ones share one.
const ADDRESSES_MAX: usize = 256;

/// Maximum number of wrong passwords that are kept for an address.
const KEPT_MAX: usize = 16;

#[derive(Debug)]
struct Delay {
    until: Instant,
    /// Wrong passwords that have caused it. To repeat one, as clients do after a rotation, does not count again.
    wrong: BTreeSet<Digest>,
}

/// The delay of each address; `None` means all further ones.
#[derive(Debug, Default)]
pub(crate) struct Guesses(BTreeMap<Option<IpAddr>, Delay>);

impl Guesses {
    /// Returns when the client may learn the result of an attempt, or `None` if it must not. A correct password waits
    /// for earlier wrong ones, too: otherwise the lack of a prompt reply would reveal the result.
    pub(crate) fn schedule(
        &mut self,
        addr: Option<IpAddr>,
        wrong_password: Option<&[u8]>,
        now: Instant,
    ) -> Option<Instant> {
        self.0.retain(|_, delay| delay.until > now);
        let source = addr.map(network).filter(|addr| self.0.len() < ADDRESSES_MAX || self.0.contains_key(&Some(*addr)));
        let Delay { until, wrong } = self.0.entry(source).or_insert(Delay { until: now, wrong: BTreeSet::new() });
        if *until >= now + DELAY_MAX {
            return None;
        }
        if let Some(digest) = wrong_password.map(Digest::of).filter(|digest| !wrong.contains(digest)) {
            wrong.extend((wrong.len() < KEPT_MAX).then_some(digest));
            *until += PENALTY;
        }
        Some(*until)
    }
}

/// Returns the first 64 bits of an IPv6 address, because one machine can choose the others.
fn network(addr: IpAddr) -> IpAddr {
    match addr.to_canonical() {
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> 64 << 64).into(),
        addr => addr,
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "reads the clock: for any instant")]
mod tests {
    use super::*;

    #[test]
    fn wrong_passwords_delay_only_their_network() {
        let now = Instant::now();
        let mut guesses = Guesses::default();
        let mut attempt = |addr: &str, is_correct: bool, at| {
            guesses.schedule(addr.parse().ok(), (!is_correct).then_some(addr.as_bytes()), at)
        };
        for count in 1..=200 {
            assert_eq!(attempt("2001:db8::1", true, now), Some(now + PENALTY * (count - 1)));
            assert_eq!(attempt(&format!("2001:db8::{count}"), false, now), Some(now + PENALTY * count));
        }
        assert_eq!([true, false].map(|is_correct| attempt("2001:db8::1", is_correct, now)), [None, None]);
        assert_eq!(attempt("2001:db8:1::1", true, now), Some(now));
        assert_eq!(attempt("2001:db8::1", true, now + DELAY_MAX), Some(now + DELAY_MAX));
    }

    #[test]
    fn repeated_old_password_locks_nobody_out() {
        let now = Instant::now();
        let mut guesses = Guesses::default();
        assert!((0..1_000).all(|_| guesses.schedule(None, Some(b"old"), now) == Some(now + PENALTY)));
        assert_eq!(guesses.schedule(None, None, now), Some(now + PENALTY));
    }

    #[test]
    fn further_addresses_share_one_delay() {
        let now = Instant::now();
        let mut guesses = Guesses::default();
        let addrs = (0..1_000_u32).map(u32::to_be_bytes);
        assert_eq!(
            addrs.filter_map(|addr| guesses.schedule(Some(addr.into()), Some(&addr), now)).count(),
            ADDRESSES_MAX + 200
        );
        assert_eq!(guesses.0.len(), ADDRESSES_MAX + 1);
    }
}
