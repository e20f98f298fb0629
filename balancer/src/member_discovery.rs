//! Finds the cluster of a member that runs a node and a balancer in one process.
//!
//! All members may be started with the same command line, at every start:
//!
//! * The cluster on the node's own disk has precedence over the answers of other members.
//! * A member with an empty disk joins any cluster that it finds: through the members in its configuration, or through
//!   members that register here because their configuration lists this one.
//! * Only a member that lists no others creates a cluster alone. Otherwise see [`crate::founding`].

#![expect(clippy::disallowed_methods, reason = "reads the clock, starts tasks and waits")]

use crate::bootstrap::{FIND_REST_TIME_MAX, REGISTRATIONS_MAX, Search, probe_until_found};
use crate::pre_bootstrap::Offer;
use crate::{OwnNode, pre_bootstrap};
use shkv_net::access::Keyring;
use shkv_net::addr;
use shkv_net::platform::net::TcpListener;
use shkv_net::task::boxed;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How long to wait for members of an existing cluster to register before a new one is created. They contact this balancer several times
/// in this period.
pub(crate) const REGISTRATION_WAIT: Duration = Duration::from_millis(1_200);
/// Interval at which the log reports what the member waits for.
pub(crate) const LOG_EVERY: Duration = Duration::from_secs(10);

/// Configuration of a member.
#[derive(Clone, Debug)]
pub(crate) struct MemberConfig {
    /// Address at which others reach its balancer.
    pub(crate) addr: String,
    /// Addresses of the members' balancers, which may include its own.
    pub(crate) members: Vec<String>,
    /// Whether it creates a cluster of only itself if it finds none.
    pub(crate) creates_alone: bool,
    /// Whether a new cluster waits for its restore.
    pub(crate) awaits_restore: bool,
}

impl MemberConfig {
    /// Returns whether the list has an address that may belong to another member.
    pub(crate) fn lists_others(&self) -> bool {
        self.members.iter().any(|member| !addr::is_same(member, &self.addr))
    }
}

/// Searches until the node of this process is in a cluster, an existing cluster is found, or this member is the one to create it.
pub(crate) async fn find(
    own: &OwnNode,
    config: &MemberConfig,
    listener: &TcpListener,
    keyring: Option<&Arc<Keyring>>,
    stop: &CancellationToken,
    tasks: &TaskTracker,
) -> Search {
    let (sender, answers) = mpsc::channel(config.members.len().max(REGISTRATIONS_MAX));
    let start_probe = |addr: &str| {
        let probing = probe_until_found(addr.to_owned(), keyring.cloned(), sender.clone());
        let stop = stop.clone();
        tasks.spawn(boxed(async move { stop.run_until_cancelled(probing).await }));
    };
    let mut search = Search::for_member(own.clone(), config.members.iter().cloned(), answers);
    let mut probed: BTreeSet<String> = config.members.iter().chain([&own.addr]).cloned().collect();
    probed.iter().for_each(|addr| start_probe(addr));
    let (registration_sender, mut registrations) = mpsc::channel(REGISTRATIONS_MAX);
    // A member that may create a cluster alone must not be part of another creation.
    let offered = (!config.creates_alone).then(|| Offer::of(own, config.awaits_restore));
    let obstacle = watch::Sender::default();
    let accepting =
        pre_bootstrap::accept_registrations(listener, offered, keyring, registration_sender, obstacle.subscribe());
    tokio::pin!(accepting);
    let mut answered = BTreeSet::new();
    let started = Instant::now();
    let (mut cluster_found_at, mut next_log_at) = (None, started + LOG_EVERY);
    loop {
        let all_answered = config.members.iter().all(|addr| answered.contains(addr));
        let now = Instant::now();
        let should_create = config.creates_alone && now >= started + REGISTRATION_WAIT;
        // Waits briefly for the remaining members, to detect whether they belong to different clusters.
        let should_join = cluster_found_at.is_some_and(|since| all_answered || now >= since + FIND_REST_TIME_MAX);
        if search.is_own_member()
            || (search.own().is_some() && (should_join || (cluster_found_at.is_none() && should_create)))
        {
            return search;
        }
        obstacle.send_replace(search.obstacle());
        if now >= next_log_at {
            next_log_at = now + LOG_EVERY;
            tracing::warn!("this member is in no cluster yet, and waits for one that is: {}", search.missing());
        }
        tokio::select! { // cancel-safe: `accepting` is pinned and resumes; the other arms lose nothing
            biased;
            () = &mut accepting => {}
            joiner = registrations.recv() => {
                if let Some(addr) = joiner && probed.insert(addr.clone()) {
                    start_probe(&addr);
                }
            }
            answer = search.next() => {
                let Some((addr, answer)) = answer else { continue };
                answered.insert(addr.clone());
                if search.record(addr, answer) {
                    cluster_found_at.get_or_insert_with(Instant::now);
                }
            }
            () = tokio::time::sleep(REGISTRATION_WAIT / 8) => {}
        }
    }
}
