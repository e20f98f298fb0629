//! Delivers invalidations to the connection that the client has selected.

use crate::channels::{Identity, Output, UNREAD_BYTES_MAX, is_allowed};
use crate::resp::reply::{Protocol, Reply};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// The channel on which a RESP2 client receives invalidations.
pub(crate) const CHANNEL: &str = "__redis__:invalidate";

/// A message to a client that caches keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Invalidation {
    /// Keys of a database that the client has read.
    Read(usize, Vec<Bytes>),
    /// Keys of a database that have one of its prefixes. It may lack the right to read them.
    Matched(usize, Vec<Bytes>),
    /// All keys.
    All,
}

/// A connection as a recipient of invalidations.
#[derive(Debug)]
pub(crate) struct Inbox {
    output: Weak<dyn Output>,
    state: Mutex<InboxState>,
}

#[derive(Debug, Default)]
struct InboxState {
    /// `None` while the client is unauthenticated.
    identity: Option<Identity>,
    is_subscribed: bool,
    /// Whether the protocol version or the subscriptions are being changed.
    is_paused: bool,
    /// The origin of a message that could not be sent.
    missed: Option<Origin>,
}

/// The connection that has read the keys of an invalidation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Origin {
    Own,
    Redirected,
}

impl Inbox {
    /// Creates the inbox of a connection that is not authenticated.
    pub(crate) fn new(output: Weak<dyn Output>) -> Arc<Self> {
        Arc::new(Self { output, state: Mutex::default() })
    }

    /// Stops messages until [`Inbox::resume`], because the client could take them for replies.
    pub(crate) fn pause(&self) {
        self.state.lock().is_paused = true;
    }

    /// Ends a pause. If a message was missed and the connection can receive it now, invalidates all keys.
    pub(crate) fn resume(&self) {
        let state = &mut *self.state.lock();
        state.is_paused = false;
        if let Some(origin) = state.missed.take() {
            self.deliver(state, &Invalidation::All, origin);
        }
    }

    /// Sets the state of the connection.
    pub(crate) fn update(&self, identity: Option<Identity>, is_subscribed: bool) {
        let state = &mut *self.state.lock();
        state.identity = identity;
        state.is_subscribed = is_subscribed;
        if let Some(origin) = state.missed.take() {
            self.deliver(state, &Invalidation::All, origin);
        }
    }

    fn deliver(&self, state: &mut InboxState, invalidation: &Invalidation, origin: Origin) {
        let has_channel = state.is_subscribed && origin == Origin::Redirected;
        let can_receive =
            |identity: &&Identity| !state.is_paused && (identity.protocol == Protocol::Resp3 || has_channel);
        let Some(identity) = state.identity.as_ref().filter(can_receive) else {
            state.missed = state.missed.max(Some(origin));
            return;
        };
        if !identity.is_valid() {
            return self.disconnect();
        }
        let keys = match invalidation {
            Invalidation::Read(database, keys) | Invalidation::Matched(database, keys)
                if keys.iter().all(|key| is_allowed(&identity.caller, *database, key, false)) =>
            {
                Reply::bulks(keys.iter().cloned())
            }
            // The recipient may have fewer rights than the connection that has read the keys.
            Invalidation::Read(..) | Invalidation::Matched(..) | Invalidation::All => Reply::Null,
        };
        let message = match identity.protocol {
            Protocol::Resp2 => vec![Reply::text("message"), Reply::text(CHANNEL), keys],
            Protocol::Resp3 => vec![Reply::text("invalidate"), keys],
        };
        self.push(message, identity.protocol);
    }

    fn push(&self, message: Vec<Reply>, protocol: Protocol) {
        let mut bytes = BytesMut::new();
        Reply::Push(message).encode(protocol, &mut bytes);
        if self.output.upgrade().is_some_and(|output| output.push(&[], &bytes.freeze()) > UNREAD_BYTES_MAX) {
            tracing::warn!("disconnecting a Redis client that does not read its invalidations");
            self.disconnect();
        }
    }

    fn disconnect(&self) {
        self.output.upgrade().inspect(|output| output.disconnect());
    }
}

/// Where the invalidations of a connection are sent.
#[derive(Debug)]
pub(crate) struct Route {
    own: Arc<Inbox>,
    /// The id and the inbox of the connection that `REDIRECT` has named.
    redirect: Option<(i64, Weak<Inbox>)>,
}

impl Route {
    /// Creates the route of the connection with the inbox `own`.
    pub(crate) fn new(own: Arc<Inbox>, redirect: Option<(i64, Weak<Inbox>)>) -> Arc<Self> {
        Arc::new(Self { own, redirect })
    }

    /// Returns whether the connection that `REDIRECT` has named is closed.
    pub(crate) fn is_broken(&self) -> bool {
        self.redirect.as_ref().is_some_and(|(_, inbox)| inbox.strong_count() == 0)
    }

    /// Sends an invalidation now. The caller must hold no lock of a connection.
    pub(crate) fn send(&self, mut invalidation: Invalidation) {
        let identity = self.own.state.lock().identity.clone().filter(Identity::is_valid);
        match (&identity, &mut invalidation) {
            (None, Invalidation::Matched(..)) => return self.own.disconnect(),
            (Some(identity), Invalidation::Matched(database, keys)) => {
                keys.retain(|key| is_allowed(&identity.caller, *database, key, false));
                if keys.is_empty() {
                    return;
                }
            }
            (_, Invalidation::Read(..) | Invalidation::All) => {}
        }
        let Some((id, inbox)) = &self.redirect else {
            return self.own.deliver(&mut self.own.state.lock(), &invalidation, Origin::Own);
        };
        if let Some(inbox) = inbox.upgrade() {
            return inbox.deliver(&mut inbox.state.lock(), &invalidation, Origin::Redirected);
        }
        let state = self.own.state.lock();
        if !state.is_paused && identity.is_some_and(|identity| identity.protocol == Protocol::Resp3) {
            self.own.push(vec![Reply::text("tracking-redir-broken"), Reply::Int(*id)], Protocol::Resp3);
        } else {
            self.own.disconnect(); // RESP2 has no other way to stop a client from filling its cache
        }
    }

    /// Sends an invalidation to the connection that `REDIRECT` has named, which may outlive the one that was tracked.
    pub(super) fn send_redirected(&self, invalidation: &Invalidation) {
        if let Some(inbox) = self.redirect.as_ref().and_then(|(_, inbox)| inbox.upgrade()) {
            inbox.deliver(&mut inbox.state.lock(), invalidation, Origin::Redirected);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    #[derive(Debug)]
    struct Closed;

    impl Output for Closed {
        fn push(&self, _: &[u8], _: &Bytes) -> usize {
            0
        }

        fn disconnect(&self) {}
    }

    /// Returns a route that sends nothing.
    pub(in crate::tracking) fn closed_route() -> Arc<Route> {
        Route::new(Inbox::new(Weak::<Closed>::new()), None)
    }
}
