//! Selects how a balancer finds or creates its cluster: without a node, as a member, or together with all members.

use crate::bootstrap::{self, CreationPlan, Search};
use crate::member_discovery::{self, MemberConfig};
use crate::{Bootstrap, CoreConfig, StartError, founding};
use rand::RngExt;
use shkv_net::platform;
use shkv_net::platform::net::TcpListener;
use shkv_proto::ClusterId;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The cluster that a balancer is going to serve.
pub(crate) struct FoundCluster {
    pub(crate) id: ClusterId,
    /// Set if the cluster is new, or if its creation may have to be resumed.
    pub(crate) plan: Option<CreationPlan>,
    pub(crate) is_new: bool,
    pub(crate) search: Search,
}

/// Searches until a cluster is found, or until this balancer must create one.
pub(crate) async fn find(
    config: &CoreConfig,
    listener: &TcpListener,
    stop: &CancellationToken,
    tasks: &TaskTracker,
) -> Result<FoundCluster, StartError> {
    let keyring = config.keyring.as_ref();
    let Some(own) = &config.own else {
        let search = bootstrap::find(&config.nodes, config.expect, listener, keyring, stop, tasks).await;
        return FoundCluster::of(search, config.bootstrap, config.cluster);
    };
    let mut member = MemberConfig {
        addr: config.addr.clone(),
        members: config.nodes.clone(),
        creates_alone: false,
        awaits_restore: config.awaits_restore,
    };
    if let Some(layout) = config.bootstrap.filter(|_| member.lists_others())
        && let Some((id, plan)) = founding::wait_for_all(own, &member, layout, listener, keyring).await?
    {
        let (_, no_answers) = mpsc::channel(1);
        let search = Search::for_member(own.clone(), std::iter::empty(), no_answers);
        return Ok(FoundCluster { id, plan: Some(plan), is_new: true, search });
    }
    let layout_alone = config.bootstrap.filter(|_| !member.lists_others());
    member.creates_alone = layout_alone.is_some();
    let search = member_discovery::find(own, &member, listener, keyring, stop, tasks).await;
    FoundCluster::of(search, layout_alone, config.cluster)
}

impl FoundCluster {
    fn of(search: Search, layout: Option<Bootstrap>, new_id: Option<ClusterId>) -> Result<Self, StartError> {
        let existing = search.cluster()?;
        let plan = match existing {
            Some(_) => search.plan(layout).ok().filter(|_| search.may_be_incomplete()),
            None => Some(search.plan(layout)?),
        };
        let id = existing.or(new_id).unwrap_or_else(|| ClusterId(platform::rng().random()));
        Ok(Self { id, plan, is_new: existing.is_none(), search })
    }
}
