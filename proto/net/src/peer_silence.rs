//! The silence of a peer, which all links to it share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// How long a peer has been silent on all links to it. Without it, a request that is sent again on another link would wait as long again.
#[derive(Clone, Debug, Default)]
pub struct PeerSilence(Arc<AtomicU64>);

impl PeerSilence {
    /// Records a sweep of a link that has been silent for `own` sweeps. Returns the sweeps for which the link counts as silent.
    pub(crate) fn after_sweep(&self, own: u64) -> u64 {
        // It grows by at most one, so that a single broken link does not make the others seem silent right after their responses.
        let shared = self.0.load(Ordering::Relaxed);
        if own > shared {
            self.0.store(shared + 1, Ordering::Relaxed);
        }
        own.max(shared)
    }

    pub(crate) fn reset(&self) {
        if self.0.load(Ordering::Relaxed) > 0 {
            self.0.store(0, Ordering::Relaxed);
        }
    }
}
