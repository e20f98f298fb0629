//! Optimisations that the environment variable `SHKV_WITHOUT` turns off, so that a benchmark can show what each one
//! gains. An optimisation stays only if that is a tenth or more. The commands below are for `shkv-bench`.

use std::sync::LazyLock;

/// An optimisation that does not change any result.
#[derive(Clone, Copy, Debug)]
pub enum Optimisation {
    /// Entries for followers that are up to date bypass raft-rs. Without it, `put --conns 1 --depth 1` takes 1.1 times
    /// the processor time, and 1.2 to 1.3 times with 64 shards.
    FastPath,
    /// Blocks and filters are cached in front of redb. Without it, each read of a flushed row changes threads.
    BlockCache,
    /// A session answers a get itself if the row is in memory. That multiplies the rate of `get` by 3 to 5.
    InlineReads,
    /// One request reads many rows. That triples the rate of `get --peer redis://…`.
    GetMany,
    /// Compaction, scans and copies read ahead. Without it, they wait for one page after another.
    Prefetch,
    /// A balancer reads from a node in its process without the socket. That doubles the rate of
    /// `get --conns 1 --depth 1 --peer redis://…`.
    DirectReads,
}

/// The names in `SHKV_WITHOUT`, in the order of the variants.
const NAMES: [&str; 6] = ["fast-path", "row-cache", "inline-reads", "get-many", "prefetch", "direct-reads"];

static IS_OFF: LazyLock<[bool; NAMES.len()]> = LazyLock::new(|| {
    let text = std::env::var("SHKV_WITHOUT").unwrap_or_default();
    let names = || text.split(',').map(str::trim).filter(|name| !name.is_empty());
    for name in names().filter(|name| !NAMES.contains(name)) {
        tracing::warn!("SHKV_WITHOUT: {name:?} is ignored; expected {}", NAMES.join(", "));
    }
    NAMES.map(|known| names().any(|name| name == known))
});

impl Optimisation {
    /// Returns whether the optimisation is used.
    pub fn is_on(self) -> bool {
        !IS_OFF[self as usize]
    }
}
