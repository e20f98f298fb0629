//! Bounds of key ranges. Keys are ordered bytewise. Pure.

/// Returns the bound at which a scan continues after `key`: the new start or, in a reverse scan, the new end.
#[must_use]
pub fn bound_after(key: &[u8], reverse: bool) -> Vec<u8> {
    let mut bound = Vec::with_capacity(key.len() + 1);
    bound.extend_from_slice(key);
    if !reverse {
        bound.push(0);
    }
    bound
}

/// Returns the smallest key that is greater than all keys with this prefix; `None` if there is no such key.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let at = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut end = prefix[..=at].to_vec();
    end[at] += 1;
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_after_a_key_is_its_direct_neighbour() {
        assert_eq!(bound_after(b"k", false), b"k\0");
        assert_eq!(bound_after(b"k", true), b"k");
    }

    #[test]
    fn prefix_end_increments_the_last_possible_byte() {
        for (prefix, end) in [(&b"ab"[..], Some(&b"ac"[..])), (b"a\xff\xff", Some(b"b")), (b"\xff", None), (b"", None)]
        {
            assert_eq!(prefix_end(prefix).as_deref(), end, "{prefix:?}");
        }
    }
}
