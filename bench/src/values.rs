//! The values that a benchmark writes. They differ from row to row, so that compression gains what it would on real rows.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Total size of the different values. It is far above the window of any compressor of blocks.
const POOL_BYTES: usize = 8 << 20;
/// Minimum number of different values.
const POOL_VALUES_MIN: usize = 4;
/// Minimum size of a value of [`ValueKind::Json`].
pub const JSON_BYTES_MIN: usize = 64;
/// The repeated parts of [`ValueKind::Text`].
const LABELS: [&str; 8] = [
    "&session_token=",
    "&account_name=",
    "&redirect_path=",
    "&last_product=",
    "&referrer_host=",
    "&device_label=",
    "&campaign_code=",
    "&search_query=",
];
/// Number of random letters after each label.
const FIELD_LETTERS: usize = 6;

/// What values consist of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ValueKind {
    /// Repeated labels with random fields, which LZ4 compresses to about half
    Text,
    /// A JSON document of an order with its items, which LZ4 compresses to about a third at 1,000 bytes
    Json,
    /// Random letters, which LZ4 cannot compress
    Letters,
}

impl ValueKind {
    fn generate(self, bytes: usize, rng: &mut SmallRng) -> String {
        match self {
            Self::Text => text(bytes, rng),
            Self::Json => json(bytes, rng),
            Self::Letters => letters(bytes, rng).collect(),
        }
    }
}

fn letters(count: usize, rng: &mut SmallRng) -> impl Iterator<Item = char> {
    (0..count).map(|_| char::from(rng.random_range(b'a'..=b'z')))
}

fn one_of<'a>(words: &[&'a str], rng: &mut SmallRng) -> &'a str {
    words[rng.random_range(0..words.len())]
}

fn text(bytes: usize, rng: &mut SmallRng) -> String {
    // Starts with letters, so that short values differ too.
    let mut text = String::new();
    while text.len() < bytes {
        text.extend(letters(FIELD_LETTERS, rng));
        text.push_str(one_of(&LABELS, rng));
    }
    text.truncate(bytes);
    text
}

fn json(bytes: usize, rng: &mut SmallRng) -> String {
    const NOTE: &str = r#"],"note":""#;
    const END: &str = r#""}"#;
    let mut json = format!(r#"{{"id":"{:016x}","items":["#, rng.random::<u64>());
    loop {
        let complete = json.len();
        let comma = if json.ends_with('[') { "" } else { "," };
        let product: String = letters(10, rng).collect();
        let state = one_of(&["reserved", "packed", "shipped", "returned"], rng);
        write!(
            json,
            r#"{comma}{{"product":"{product}","quantity":{},"price_cents":{},"currency":"EUR","state":"{state}","updated_at_ms":{}}}"#,
            rng.random_range(1..10),
            rng.random_range(100..100_000),
            rng.random_range(1_700_000_000_000_u64..1_710_000_000_000),
        )
        .expect("a string grows");
        if json.len() + NOTE.len() + END.len() > bytes {
            json.truncate(complete);
            break;
        }
    }
    let note = text(bytes - json.len() - NOTE.len() - END.len(), rng);
    json + NOTE + &note + END
}

/// Values of one kind and size. They are generated in advance, so that an operation costs the client nothing more.
#[derive(Clone, Debug)]
pub struct Values {
    pool: Arc<[Bytes]>,
    taken: Arc<AtomicU64>,
}

impl Values {
    /// Generates values for this number of keys; the same ones in each run. JSON needs [`JSON_BYTES_MIN`].
    pub fn new(kind: ValueKind, bytes: usize, keys: u64) -> Self {
        let count = (POOL_BYTES / bytes.max(JSON_BYTES_MIN)).min(keys as usize).max(POOL_VALUES_MIN);
        let mut rng = SmallRng::seed_from_u64(0);
        let pool = (0..count).map(|_| Bytes::copy_from_slice(kind.generate(bytes, &mut rng).as_bytes())).collect();
        Self { pool, taken: Arc::default() }
    }

    /// Returns the value of a key, by its number.
    pub fn of(&self, number: u64) -> &Bytes {
        &self.pool[(number % self.pool.len() as u64) as usize]
    }

    /// Returns the value for the next write. All clones share one sequence.
    pub fn take(&self) -> &Bytes {
        self.of(self.taken.fetch_add(1, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn values_have_their_size_and_differ() {
        for kind in [ValueKind::Text, ValueKind::Json, ValueKind::Letters] {
            for bytes in (JSON_BYTES_MIN..300).chain([1_000, 10_000]) {
                let values = Values::new(kind, bytes, 5);
                let taken: BTreeSet<Bytes> = (0..5).map(|_| values.clone().take().clone()).collect();
                assert_eq!(Vec::from_iter(taken.iter().map(Bytes::len)), [bytes; 5], "{kind:?}");
                let is_json = serde_json::from_slice::<serde_json::Value>(values.of(0)).is_ok();
                assert_eq!(is_json, kind == ValueKind::Json, "{:?}", values.of(0));
            }
        }
        assert!(Values::new(ValueKind::Text, 0, 1).take().is_empty());
    }
}
