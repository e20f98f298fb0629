//! Administration of a cluster: admin commands, the feature level, and ping.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use crate::call::{CONNECT_TIME_MAX, attempt, span_of};
use crate::client::Client;
use crate::error::Error;
use crate::inner::Inner;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shkv_net::call::{RetryKind, call};
use shkv_net::link::{CallError, LinkError};
use shkv_net::session::ConnectOptions;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::frame::{Frame, Header, Kind};
use shkv_proto::message::{
    Admin, AdminDone, AdminOptions, Failure, Hello, LevelDone, LevelRequest, RefusalCode, Role, Welcome,
};
use tokio::time::Instant;

/// The feature level of a cluster.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let level = client.feature_level(None).await?;
/// if level.level < level.highest {
///     println!("an upgrade is not complete: {}", level.behind.join(", "));
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct FeatureLevel {
    /// The cluster's level. It only rises.
    pub level: u32,
    /// Whether the level is held, which keeps it from rising.
    pub hold: bool,
    /// The highest level that the balancer supports. The cluster rises to it when all members have supported it for several seconds.
    pub highest: u32,
    /// The members that do not support `highest` yet, each with the reason.
    pub behind: Vec<String>,
}

#[doc(hidden)]
impl From<LevelDone> for FeatureLevel {
    fn from(LevelDone { level, hold, highest, behind }: LevelDone) -> Self {
        Self { level, hold, highest, behind }
    }
}

impl Client {
    /// Sends an admin command to a balancer. When the call returns, the command is stored in the map. The controller then executes it, and
    /// [`Client::status`] reports the progress.
    ///
    /// # Errors
    /// [`Error::Refused`] if the command is invalid, [`Error::Unavailable`], or [`Error::Unknown`] if the response
    /// was lost.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// use shkv_client::Admin;
    ///
    /// let done = client.admin(&Admin::AddNodes { count: 2, names: vec!["Server7".into()] }).await?;
    /// println!("starting {:?}", done.names);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn admin(&self, command: &Admin) -> Result<AdminDone, Error> {
        self.call_balancer(Kind::Admin, command).await
    }

    /// Like [`Client::admin`], but a removal or drain drops the replicas that no other node can take, so that their shards have fewer
    /// replicas afterwards. [`Client::admin`] refuses such a removal, and leaves these replicas on a drained node.
    ///
    /// # Errors
    /// The same as [`Client::admin`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// use shkv_client::Admin;
    ///
    /// client.admin_with_fewer_copies(&Admin::RemoveNodes { count: 1, names: vec!["Server7".into()] }).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn admin_with_fewer_copies(&self, command: &Admin) -> Result<AdminDone, Error> {
        self.call_balancer_with(Kind::Admin, command, &AdminOptions { fewer_copies: true }).await.map(|(done, _)| done)
    }

    /// Returns the cluster's feature level: the newest message and storage forms that members may use. A `hold` of `Some(true)` keeps the
    /// level from rising, so that members can still be downgraded after an upgrade; `Some(false)` lets it rise again; `None` changes
    /// nothing.
    ///
    /// # Errors
    /// The same as [`Client::admin`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let level = client.feature_level(Some(true)).await?;
    /// println!("level {} of {}, held: {}", level.level, level.highest, level.hold);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn feature_level(&self, hold: Option<bool>) -> Result<FeatureLevel, Error> {
        Ok(self.call_balancer::<LevelDone>(Kind::Level, &LevelRequest { hold }).await?.into())
    }

    /// Sends an administrative request to a balancer. Retries it until the deadline, unless it may have been executed.
    pub(crate) async fn call_balancer<T: DeserializeOwned>(
        &self,
        kind: Kind,
        head: &impl Serialize,
    ) -> Result<T, Error> {
        self.call_balancer_with(kind, head, &()).await.map(|(done, _)| done)
    }

    /// Like [`Self::call_balancer`], with a tail in the request. Also returns the tail of the response.
    pub(crate) async fn call_balancer_with<T: DeserializeOwned>(
        &self,
        kind: Kind,
        head: &impl Serialize,
        tail: &impl Serialize,
    ) -> Result<(T, Bytes), Error> {
        let inner = self.inner();
        let span = span_of(inner.config.deadline);
        let malformed = |error: CodecError| Error::refused(RefusalCode::Malformed, error.to_string());
        let head = Bytes::from(codec::encode(head).map_err(malformed)?);
        let tail = Bytes::from(codec::encode(tail).map_err(malformed)?);
        let attempt = |_| {
            let frame = Frame::new(Header::new(kind), head.clone(), tail.clone());
            async move { Ok(call_once(inner, frame, span.deadline).await.map_err(|error| inner.seed_failed(error))?) }
        };
        Ok(call(RetryKind::of(kind, false), span, attempt).await?)
    }
}

async fn call_once<T: DeserializeOwned>(
    inner: &Inner,
    frame: Frame,
    deadline: Instant,
) -> Result<(T, Bytes), CallError> {
    let link = inner.seed();
    let connect_by = deadline.min(Instant::now() + CONNECT_TIME_MAX);
    let welcome = link.connected(connect_by).await.inspect_err(|_| link.retry_now())?;
    if welcome.role != Role::Balancer {
        if inner.may_have_balancer() {
            return Err(LinkError::NotSent("no balancer can be reached".into()).into());
        }
        let text = format!("{} is a node; use the address of a balancer", welcome.name);
        return Err(Failure::refusal(RefusalCode::NotAllowed, text).into());
    }
    let response = attempt(link, frame, Instant::now(), deadline).await?;
    let decoded = codec::decode_prefix(&response.head); // a newer balancer may add fields
    decoded.map(|(done, _)| (done, response.tail)).map_err(|error| Failure::unknown(error.to_string()).into())
}

/// Connects to an address, and returns the name, the role and the cluster of the server. It needs neither a map nor a quorum.
///
/// # Errors
/// [`Error::Unavailable`] if the address cannot be reached, [`Error::Refused`] if the server refuses the connection.
///
/// ```no_run
/// # async fn example() -> Result<(), shkv_client::Error> {
/// println!("{}", shkv_client::ping("127.0.0.1:7400").await?.name);
/// # Ok(())
/// # }
/// ```
pub async fn ping(addr: &str) -> Result<Welcome, Error> {
    ping_with(addr, Hello::new(None, Role::Client).into()).await
}

pub(crate) async fn ping_with(addr: &str, options: ConnectOptions) -> Result<Welcome, Error> {
    match shkv_net::session::connect(addr, options).await {
        Ok(session) => Ok(session.peer),
        Err(error) => Err(refusal(&error).unwrap_or_else(|| Error::unavailable(error.to_string()))),
    }
}

fn refusal(error: &shkv_net::session::SessionError) -> Option<Error> {
    match error {
        shkv_net::session::SessionError::Refused(failure) => Some(Error::from(failure.clone())),
        _ => None,
    }
}
