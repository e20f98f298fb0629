//! The role in `ROLE`, `INFO` and `HELLO`. It only guides clients: every balancer accepts writes. Pure.

use crate::resp::reply::Reply;
use shkv_net::addr;

/// The role of a listener.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum Role {
    #[default]
    Master,
    /// Sentinel names the listener at this address.
    Replica { host: String, port: u16 },
}

impl Role {
    pub(crate) fn replica_of(master: &str) -> Self {
        let (host, port) = addr::split(master);
        Self::Replica { host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().unwrap_or(0) }
    }

    /// Returns the name in the reply to `HELLO`.
    pub(crate) fn name(&self) -> &'static str {
        if *self == Self::Master { "master" } else { "replica" }
    }

    /// Returns the reply to `ROLE`.
    pub(crate) fn reply(&self) -> Reply {
        Reply::Array(match self {
            Self::Master => vec![Reply::text("master"), Reply::Int(0), Reply::Array(vec![])],
            Self::Replica { host, port } => {
                vec![
                    Reply::text("slave"),
                    Reply::Bulk(host.clone().into()),
                    Reply::Int((*port).into()),
                    Reply::text("connected"),
                    Reply::Int(0),
                ]
            }
        })
    }

    /// Returns the section `Replication` of `INFO`.
    pub(crate) fn info(&self) -> String {
        match self {
            Self::Master => "role:master\r\nconnected_slaves:0\r\n".into(),
            Self::Replica { host, port } => format!(
                "role:slave\r\nmaster_host:{host}\r\nmaster_port:{port}\r\nmaster_link_status:up\r\nconnected_slaves:0\r\n"
            ),
        }
    }
}
