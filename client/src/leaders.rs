//! Where the cluster places the leaders of its shards.

use crate::client::Client;
use crate::error::Error;
use shkv_proto::Kind;
use shkv_proto::message::{LeaderMode, LeaderPlacement, LeadersRequest, PreferDomains, StatusDomains};

impl Client {
    /// Returns which keyspaces have their leaders spread over the nodes, after setting the mode unless `set` is `None`.
    /// Setting it also ends earlier decisions by load, and the effect of manual transfers. It needs the right `admin`.
    ///
    /// # Errors
    /// The same as [`Client::admin`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let placement = client.leaders(Some(shkv_client::LeaderMode::Spread)).await?;
    /// assert!(placement.all_spread.is_some());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn leaders(&self, set: Option<LeaderMode>) -> Result<LeaderPlacement, Error> {
        self.call_balancer(Kind::Leaders, &LeadersRequest { set }).await
    }

    /// Places leaders in the first of these failure domains that can lead. An empty list ends that, as does
    /// [`LeaderMode::Auto`]. It needs the right `admin`.
    ///
    /// # Errors
    /// The same as [`Client::admin`]; [`Error::Refused`] for a domain without a node.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.prefer_domains(vec!["east".into(), "west".into()]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn prefer_domains(&self, domains: Vec<String>) -> Result<(), Error> {
        self.call_balancer(Kind::PreferDomains, &PreferDomains { domains }).await
    }

    /// Returns the preferred domains, and the round trips between domains. Only balancers report them.
    #[doc(hidden)]
    pub async fn domains(&self) -> Result<StatusDomains, Error> {
        Ok(self.status_and_tail().await?.1.domains)
    }
}
