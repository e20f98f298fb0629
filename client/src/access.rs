//! Closed clusters: connecting with an access token, and the administration of tokens.

use crate::client::{Client, ClientConfig};
use crate::error::Error;
use shkv_net::access::{AccessToken, Credentials};
use shkv_net::session::ConnectOptions;
use shkv_proto::access::Grant;
use shkv_proto::codec;
use shkv_proto::frame::Kind;
use shkv_proto::message::{
    AccessDone, AccessInfo, AccessRequest, AccessSigner, AccessStale, RefusalCode, Role, Welcome,
};

/// An access token in the cluster's records.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Access {
    /// Its id: 16 hexadecimal digits.
    pub id: String,
    /// The name that was chosen when it was created.
    pub name: String,
    /// What it allows: `admin`, or one or more of `read KEYSPACE[/PREFIX]` and `write KEYSPACE[/PREFIX]`.
    pub rights: Vec<String>,
    /// When it expires, in seconds since 1970; `None` if it never does.
    pub expires_unix_s: Option<u64>,
    /// When it was revoked, in seconds since 1970; `None` if it was not.
    pub revoked_unix_s: Option<u64>,
    /// Whether it was signed with a secret that the cluster no longer accepts, which makes it invalid.
    pub is_of_old_secret: bool,
}

impl From<AccessInfo> for Access {
    fn from(info: AccessInfo) -> Self {
        let AccessInfo { grant, revoked_unix_s, .. } = info;
        Self {
            id: grant.id.to_string(),
            rights: grant.rights.to_strings(),
            name: grant.name,
            expires_unix_s: grant.expires_unix_s,
            revoked_unix_s,
            is_of_old_secret: false,
        }
    }
}

impl Client {
    /// Connects to a closed cluster with an access token from `shkv access create`. All traffic is encrypted, and the token is
    /// sent only to members of the cluster that issued it.
    ///
    /// # Errors
    /// The same as [`Client::connect`]; [`Error::Refused`] with [`RefusalCode::NotAllowed`] if the token has expired or was revoked.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use shkv_client::{AccessToken, Client, ClientConfig};
    ///
    /// let token: AccessToken = std::env::var("SHKV_ACCESS_TOKEN")?.parse()?;
    /// let client = Client::connect_as(["db.example:7400"], ClientConfig::default(), token).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect_as<A: Into<String>>(
        addrs: impl IntoIterator<Item = A>,
        config: ClientConfig,
        token: AccessToken,
    ) -> Result<Self, Error> {
        Self::open(addrs, config, credentials(token)?).await
    }

    /// Like [`Client::connect_as`], for a client that outlives its access token. When the cluster refuses the token, the client calls
    /// `renew` and reconnects with the returned token; `None` keeps the old token. `renew` can read a file, for example, but must return
    /// quickly, because it runs on a thread of the runtime. Calls continue with the new token. If every token is refused for several
    /// seconds, calls fail with [`Error::Refused`].
    ///
    /// # Errors
    /// The same as [`Client::connect_as`].
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use shkv_client::{AccessToken, Client, ClientConfig};
    ///
    /// let read = || std::fs::read_to_string("/run/secrets/shkv-token").ok()?.parse().ok();
    /// let token: AccessToken = read().ok_or("no access token")?;
    /// let client = Client::connect_renewing(["db.example:7400"], ClientConfig::default(), token, read).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect_renewing<A: Into<String>>(
        addrs: impl IntoIterator<Item = A>,
        config: ClientConfig,
        token: AccessToken,
        renew: impl Fn() -> Option<AccessToken> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let credentials =
            Credentials::renewable(token, renew).map_err(|error| Error::unavailable(error.to_string()))?;
        Self::open(addrs, config, credentials).await
    }

    /// Returns the access tokens in the cluster's records. The client's own token needs the right `admin`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::Refused`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// for token in client.access_tokens().await? {
    ///     println!("{} {:?}", token.name, token.rights);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn access_tokens(&self) -> Result<Vec<Access>, Error> {
        let (done, tail): (AccessDone, _) = self.call_balancer_with(Kind::Access, &AccessRequest::List, &()).await?;
        let AccessStale { tokens: stale } = codec::decode(&tail).unwrap_or_default();
        let access = |info: AccessInfo| {
            let is_of_old_secret = stale.contains(&info.grant.id);
            Access { is_of_old_secret, ..Access::from(info) }
        };
        Ok(done.tokens.into_iter().map(access).collect())
    }

    /// Adds a token to the cluster's records, so that it is listed and can be revoked by its name. A token is also valid without a record.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::Refused`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client, token: shkv_client::AccessToken) -> Result<(), shkv_client::Error> {
    /// client.record_access(&token).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn record_access(&self, token: &AccessToken) -> Result<(), Error> {
        let grant = token.claims().ok_or_else(|| Error::refused(RefusalCode::Malformed, "not an access token"))?;
        self.record_grant(&grant, &AccessSigner { secret: token.secret_id() }).await
    }

    /// Revokes a token by its id, or by its name if the name is unique. Connections that use the token lose its rights,
    /// and new ones are refused.
    ///
    /// # Errors
    /// [`Error::Unavailable`], or [`Error::Refused`], for example if the token does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.revoke_access("web").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn revoke_access(&self, token: &str) -> Result<Access, Error> {
        let done: AccessDone =
            self.call_balancer(Kind::Access, &AccessRequest::Revoke { token: token.to_owned() }).await?;
        done.tokens
            .into_iter()
            .next()
            .map(Access::from)
            .ok_or_else(|| Error::Unknown { text: "the response contains no token".into() })
    }
}

/// For backups, which carry revocations to another cluster.
#[doc(hidden)]
impl Client {
    /// Returns the records of all access tokens.
    pub async fn access_records(&self) -> Result<Vec<AccessInfo>, Error> {
        Ok(self.call_balancer::<AccessDone>(Kind::Access, &AccessRequest::List).await?.tokens)
    }

    /// Returns the records of all access tokens with their signers.
    pub async fn export_access(&self) -> Result<Vec<(AccessInfo, AccessSigner)>, Error> {
        let (done, tail): (AccessDone, _) = self.call_balancer_with(Kind::Access, &AccessRequest::Export, &()).await?;
        let signers: Vec<AccessSigner> = codec::decode(&tail).map_err(|error| Error::unavailable(error.to_string()))?;
        Ok(done.tokens.into_iter().zip(signers).collect())
    }

    /// Adds a token to the records, unless it has one.
    pub async fn record_grant(&self, grant: &Grant, signer: &AccessSigner) -> Result<(), Error> {
        self.call_balancer_with::<AccessDone>(Kind::Access, &AccessRequest::Record(grant.clone()), signer)
            .await
            .map(drop)
    }

    /// Revokes a token that the cluster may have no record of.
    pub async fn revoke_grant(&self, grant: &Grant) -> Result<(), Error> {
        self.record_grant(grant, &AccessSigner::default()).await?;
        self.revoke_access(&grant.id.to_string()).await.map(drop)
    }
}

fn credentials(token: AccessToken) -> Result<Credentials, Error> {
    Credentials::token(token).map_err(|error| Error::unavailable(error.to_string()))
}

/// Like [`crate::ping`], but connects to a closed cluster with an access token.
///
/// # Errors
/// The same as [`crate::ping`].
///
/// ```no_run
/// # async fn example(token: shkv_client::AccessToken) -> Result<(), shkv_client::Error> {
/// println!("{}", shkv_client::ping_as("127.0.0.1:7400", token).await?.name);
/// # Ok(())
/// # }
/// ```
pub async fn ping_as(addr: &str, token: AccessToken) -> Result<Welcome, Error> {
    crate::operate::ping_with(addr, ConnectOptions::new(None, Role::Client, credentials(token)?)).await
}
