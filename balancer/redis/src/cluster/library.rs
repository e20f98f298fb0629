//! The client libraries that cannot cope with slots that move without an operator. Pure.

/// A client's library, as named by `CLIENT SETINFO LIB-NAME`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Library {
    Lettuce,
    StackExchange,
    #[default]
    Other,
}

impl Library {
    /// Recognises a name, to which frameworks may append their own.
    pub(super) fn named(name: &[u8]) -> Self {
        let known = [("Lettuce", Self::Lettuce), ("SE.Redis", Self::StackExchange)];
        let found = known.into_iter().find(|(prefix, _)| name.starts_with(prefix.as_bytes()));
        found.map_or(Self::Other, |(_, library)| library)
    }

    /// Returns whether `MOVED` updates the client's slots. By default, Lettuce refuses a redirect to a member that it
    /// does not know, and learns nothing from others.
    pub(super) fn follows_redirects(self) -> bool {
        self != Self::Lettuce
    }

    /// Returns whether a member without slots can be shown as a replica. StackExchange.Redis keeps that role for a
    /// minute after the member has got slots. Until then it sends their writes to all masters in turn, out of order.
    pub(super) fn follows_roles(self) -> bool {
        self != Self::StackExchange
    }
}
