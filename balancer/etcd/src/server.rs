//! The state that the etcd listeners of a balancer share, and their configuration.

use crate::budget::Reservation;
use crate::outbox::EventEncodings;
use crate::range::Counts;
use crate::watch::Feeds;
use parking_lot::Mutex;
use shkv_client::store::Store;
use shkv_net::budget::Budget;
use shkv_net::memory::Pool;
use shkv_net::tls::WebTls;
use shkv_proto::KeyspaceId;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The keyspace of clients for which neither the listener nor their rights name one.
pub const KEYSPACE_DEFAULT: &str = "etcd";
/// Maximum number of calls that wait for a lock or an election.
const CANDIDATES_MAX: usize = 100_000;

/// The configuration of a listener, written as `ADDRESS` or `ADDRESS=KEYSPACE`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Endpoint {
    /// `host:port`; port 0 selects a free one.
    pub addr: String,
    /// The keyspace of all its clients. Without one, a client's rights select the keyspace.
    pub keyspace: Option<String>,
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (addr, keyspace) = text.split_once('=').map_or((text, None), |(addr, keyspace)| (addr, Some(keyspace)));
        if addr.contains('/') || addr.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
            return Err("expected HOST:PORT or HOST:PORT=KEYSPACE, such as 127.0.0.1:2379".into());
        }
        if let Some(name) = keyspace {
            shkv_proto::names::check_name("keyspace", name).map_err(|failure| failure.to_string())?;
        }
        Ok(Self { addr: addr.to_owned(), keyspace: keyspace.map(str::to_owned) })
    }
}

/// The etcd front end of a balancer.
pub struct Server {
    pub(crate) store: Store,
    /// The id of this balancer in responses.
    pub(crate) member_id: u64,
    pub(crate) tls: Option<Arc<WebTls>>,
    pub(crate) budget: Budget,
    pub(crate) event_encodings: EventEncodings,
    pub(crate) counts: Counts,
    pub(crate) feeds: Feeds,
    /// The highest revision of each keyspace in any response; `None` unless serializable reads are local.
    pub(crate) seen_revisions: Option<Mutex<BTreeMap<KeyspaceId, i64>>>,
    /// Has a permit for each call that may wait for a lock or an election.
    pub(crate) candidates: Arc<Semaphore>,
}

impl Server {
    /// Creates the front end. With `tls`, clients on other machines must use TLS.
    #[must_use]
    pub fn new(store: Store, tls: Option<Arc<WebTls>>, has_local_reads: bool) -> Arc<Self> {
        let member_id = crate::members::member_id(&store.balancer().directory().get().own);
        let budget = Pool::Etcd.new_budget();
        Arc::new(Self {
            store,
            member_id,
            tls,
            event_encodings: EventEncodings::new(budget.clone()),
            budget,
            counts: Counts::default(),
            feeds: Feeds::default(),
            seen_revisions: has_local_reads.then(Mutex::default),
            candidates: Arc::new(Semaphore::new(CANDIDATES_MAX)),
        })
    }

    /// Returns an empty reservation of memory.
    pub(crate) fn reservation(&self) -> Reservation {
        Reservation::new(&self.budget)
    }

    /// Records that a client may see this revision, so that no later local read returns an earlier one.
    pub(crate) fn note_revision(&self, keyspace: KeyspaceId, revision: i64) {
        if let Some(revisions) = &self.seen_revisions {
            revisions.lock().entry(keyspace).and_modify(|seen| *seen = revision.max(*seen)).or_insert(revision);
        }
    }
}
