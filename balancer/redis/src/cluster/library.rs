//! The client libraries that would fail, or reorder commands, if they were treated like the others. Pure.

/// A client's library, as named by `CLIENT SETINFO LIB-NAME`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Library {
    Glide,
    Jedis,
    Lettuce,
    StackExchange,
    Other,
    /// It has not sent that command.
    #[default]
    Unnamed,
}

/// The commands of a client that get `MOVED`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Redirected {
    All,
    /// Those that arrive alone.
    Single,
    /// Those that arrive alone, for a slot that this member has lost while the connection was open.
    Lost,
    Never,
}

impl Redirected {
    /// Returns whether the client takes up a new layout once it is told that its own is outdated.
    pub(super) fn learns_layout(self) -> bool {
        matches!(self, Self::All | Self::Lost)
    }
}

/// The roles that a client is shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Roles {
    /// Those of the table. Members without slots are replicas.
    Agreed,
    /// Members without slots are masters, too.
    WithoutReplicas,
    /// One member has all slots, and the others are its replicas.
    OneMaster,
}

impl Library {
    /// Recognises a name, to which frameworks may append their own.
    pub(super) fn named(name: &[u8]) -> Self {
        let known = [
            ("Glide", Self::Glide),
            ("jedis", Self::Jedis),
            ("Lettuce", Self::Lettuce),
            ("SE.Redis", Self::StackExchange),
        ];
        let found = known.into_iter().find(|(prefix, _)| name.starts_with(prefix.as_bytes()));
        found.map_or(Self::Other, |(_, library)| library)
    }

    pub(super) fn redirected(self) -> Redirected {
        match self {
            // Its pipelines report a redirect as an error.
            Self::Jedis => Redirected::Single,
            // By default it refuses a redirect to a member that it does not know, and learns nothing from others.
            Self::Lettuce => Redirected::Never,
            // Predis guesses the layout, and fails at a redirect in a pipeline, which can bring a member just one command.
            Self::Unnamed => Redirected::Lost,
            Self::Glide | Self::StackExchange | Self::Other => Redirected::All,
        }
    }

    pub(super) fn roles(self) -> Roles {
        match self {
            // It scatters a pipeline for a lost master over the other members, which reorders it. A redirect ends that
            // for all slots only if it names a replica of that master; otherwise for one slot, for up to a minute.
            Self::Glide => Roles::OneMaster,
            // It keeps the role of a replica for a minute after that member has got slots. Until then it sends their
            // writes to all masters in turn, out of order.
            Self::StackExchange => Roles::WithoutReplicas,
            Self::Jedis | Self::Lettuce | Self::Other | Self::Unnamed => Roles::Agreed,
        }
    }
}
