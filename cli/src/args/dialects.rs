//! Options of all commands that listen for HTTP.

use clap::{Args, ValueEnum};
use shkv_server::WebAccess;

/// HTTP options: the response formats that clients of older APIs expect, and the hosts and origins that listeners accept.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTP")]
pub struct Dialects {
    /// Version of the causal key-value store's REST API: lists are strings with commas (2019) or JSON arrays (2020)
    #[arg(long, default_value = "2019", value_name = "YEAR")]
    pub kvs_dialect: KvsDialect,
    /// Format of the batch proxy's response to /set
    #[arg(long, default_value = "object", value_name = "FORM")]
    pub set_shape: SetShape,
    /// Public names under which clients and reverse proxies reach this server, separated by commas. An open cluster
    /// refuses other public names, and only pages from its names may change data
    #[arg(long, value_delimiter = ',', value_name = "NAME", value_parser = host_name)]
    pub http_host: Vec<String>,
    /// Origins of web pages that may use /v1, /set, /fetch and /query, such as `https://app.example`, separated by commas; or none.
    /// With *, all pages may use /set, /fetch and /query, but not /v1
    #[arg(long, value_delimiter = ',', value_name = "ORIGIN", default_value = "none", value_parser = origin)]
    pub cors: Vec<String>,
}

/// Parses a host name without a scheme. A port is ignored.
fn host_name(text: &str) -> Result<String, String> {
    let name = text.split_once(':').map_or(text, |(name, _)| name);
    match name.is_empty() || text.contains(['/', '*', ' ']) {
        true => Err("expected a host name, such as db.example.com".into()),
        false => Ok(name.to_owned()),
    }
}

/// Parses an origin, `none` or `*`.
fn origin(text: &str) -> Result<String, String> {
    let is_origin = |(scheme, host): (&str, &str)| !scheme.is_empty() && !host.is_empty() && !host.contains(['/', ' ']);
    match ["none", "*"].contains(&text) || text.split_once("://").is_some_and(is_origin) {
        true => Ok(text.to_owned()),
        false => Err("expected none, * or an origin without a path, such as https://app.example".into()),
    }
}

/// Versions of the causal key-value store's REST API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KvsDialect {
    /// Strings joined by commas
    #[value(name = "2019")]
    Of2019,
    /// JSON arrays
    #[value(name = "2020")]
    Of2020,
}

/// Formats of the batch proxy's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SetShape {
    /// One object
    Object,
    /// An array of one object
    Array,
}

impl Dialects {
    /// Returns the hosts and origins that a server with these names accepts.
    pub fn access(&self, own_names: &[String]) -> WebAccess {
        let origins = self.cors.iter().filter(|origin| *origin != "none").cloned().collect();
        WebAccess { hosts: self.http_host.clone(), own_names: own_names.to_vec(), origins }
    }

    /// Returns the chosen response formats.
    pub fn response_formats(&self) -> shkv_server::Dialects {
        shkv_server::Dialects {
            kvs: match self.kvs_dialect {
                KvsDialect::Of2019 => shkv_server::KvsDialect::Of2019,
                KvsDialect::Of2020 => shkv_server::KvsDialect::Of2020,
            },
            set: match self.set_shape {
                SetShape::Object => shkv_server::SetShape::Object,
                SetShape::Array => shkv_server::SetShape::Array,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_names_and_origins_have_a_scheme() {
        assert_eq!(host_name("db.example.com:8443"), Ok("db.example.com".into()));
        for good in ["none", "*", "https://app.example", "http://localhost:3000"] {
            assert_eq!(origin(good).as_deref(), Ok(good));
        }
        for bad in ["app.example", "https://app.example/", "https://", ""] {
            assert!(origin(bad).is_err() && (host_name(bad).is_err() || bad == "app.example"), "{bad}");
        }
    }
}
