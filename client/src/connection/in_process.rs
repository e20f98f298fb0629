//! Sends an attempt to the balancer of this process, which selects the node and retries on its own.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the age of a write")]

use super::{Request, RequestOptions, RequestTarget};
use crate::change_stream::Hub;
use crate::token::required_consistency;
use shkv_net::call::AttemptError;
use shkv_net::cork::is_corked;
use shkv_net::local::{LocalBalancer, LocalRequest};
use shkv_net::write_ids::WriteIds;
use shkv_proto::message::{Failure, RetryId, counted_kind};
use shkv_proto::route::Routes;
use shkv_proto::{Epoch, Frame, ShardId};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

/// Time after which a caller should retry while the balancer has no map or stops, in milliseconds.
const RETRY_MS: u32 = 100;
/// Maximum number of large Redis collections that are read as one value at the same time.
const LARGE_COLLECTIONS_MAX: usize = 2;

/// The state that the clones of an in-process connection share.
#[derive(Debug)]
pub(crate) struct InProcess {
    pub(crate) balancer: Arc<dyn LocalBalancer>,
    pub(crate) write_ids: WriteIds,
    pub(crate) watches: Arc<Hub>,
    /// Permits to read a large Redis collection as one value.
    pub(crate) large_collections: Semaphore,
    /// Counts requests, to use the links to a node in turn.
    requests: AtomicUsize,
}

impl InProcess {
    pub(crate) fn new(balancer: Arc<dyn LocalBalancer>) -> Self {
        Self {
            balancer,
            write_ids: WriteIds::default(),
            watches: Arc::default(),
            large_collections: Semaphore::new(LARGE_COLLECTIONS_MAX),
            requests: AtomicUsize::new(0),
        }
    }

    /// Returns the cached map, or [`Failure::Busy`] if none has been read yet.
    pub(crate) fn routes(&self) -> Result<Arc<Routes>, Failure> {
        let routes = self.balancer.routes();
        if routes.map().epoch != Epoch::NONE {
            return Ok(routes);
        }
        let reason = self.balancer.readiness().trouble.unwrap_or_else(|| "it is being read".into());
        Err(Failure::Busy { retry_after_ms: RETRY_MS, text: format!("there is no shard map yet: {reason}") })
    }

    pub(super) async fn attempt(
        &self,
        request: &Request<'_>,
        options: &RequestOptions,
        id: Option<RetryId>,
    ) -> Result<Frame, AttemptError> {
        let frame = self.checked_frame(request, options, id).map_err(AttemptError::Final)?;
        let link_index = self.requests.fetch_add(usize::from(!is_corked()), Ordering::Relaxed); // corked ones share a link
        let counted_as = (counted_kind(&frame), 1);
        let RequestOptions { deadline, resolved_at, .. } = *options;
        let is_first = id.is_some_and(|id| !id.may_be_repeated());
        let (is_tentative, yields_to_locks) = (options.is_tentative && is_first, options.yields_to_locks && is_first);
        let received = Instant::now();
        let local = LocalRequest {
            frame,
            received,
            deadline,
            link_index,
            counted_as,
            resolved_at,
            is_tentative,
            yields_to_locks,
            outcome_wait: options.outcome_wait.clone(),
        };
        let (sender, receiver) = oneshot::channel();
        self.balancer.send(local, Box::new(move |result| drop(sender.send(result)))); // fails if the caller no longer waits
        let text = "the balancer is stopping";
        let failure = match receiver.await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(failure)) => failure,
            Err(_) if request.kind.is_write() => Failure::unknown(text),
            Err(_) => Failure::Busy { retry_after_ms: RETRY_MS, text: text.into() },
        };
        Err(match failure {
            Failure::Aborted { .. } if is_tentative || (yields_to_locks && failure.is_locked()) => {
                AttemptError::Final(failure)
            }
            // The next attempt selects the shards by the newer map.
            Failure::WrongShard { .. } if !matches!(request.target, RequestTarget::Shard(_)) => failure.into(),
            Failure::Unknown { .. } | Failure::Aborted { .. } if request.kind.is_write() => failure.into(),
            _ => AttemptError::Final(failure), // the balancer has retried it already
        })
    }

    /// Returns the frame of an attempt, after checking the keyspace's name, the feature level and the caller's rights.
    fn checked_frame(
        &self,
        request: &Request<'_>,
        options: &RequestOptions,
        id: Option<RetryId>,
    ) -> Result<Frame, Failure> {
        let routes = self.routes()?;
        routes.check_name(request.keyspace, options.resolved_at)?;
        let shard =
            request.shard(&routes).ok_or_else(|| Routes::missing_keyspace(request.keyspace, options.resolved_at))?;
        let consistency = request.consistency(options.consistency);
        let required = || required_consistency(consistency, &options.causal_token, &routes, shard);
        let mut frame = request.frame(request.at_snapshot(options).unwrap_or_else(required), id)?;
        if shard != ShardId::UNROUTED && !matches!(request.target, RequestTarget::Key(_)) {
            (frame.header.shard, frame.header.epoch) = (shard, routes.map().epoch);
        }
        options.caller.check(&frame, Some(routes.map()))?;
        Ok(frame)
    }
}
