//! Parses the address of the other Redis, as applications have it. Pure.

use super::link::Location;
use crate::load::sources::resp::{self, Address, RedisEndpoint};
use crate::tls_files::TlsFiles;
use url::Url;

/// Parts of the names of parameters by which client libraries only tune their connections.
const TUNING_WORDS: [&str; 20] = [
    "backoff",
    "buffer",
    "client",
    "conn",
    "encoding",
    "family",
    "health",
    "idle",
    "keepalive",
    "lazy",
    "lib_",
    "offline",
    "persistent",
    "pool",
    "protocol",
    "response",
    "retr",
    "ssl_",
    "timeout",
    "verify",
];

/// The other side of a migration.
pub struct OtherRedis {
    pub location: Location,
    /// Identifies it in the record of a migration.
    pub id: String,
    /// The database that its address names.
    pub database: Option<u32>,
    /// A description of a part of the address that is not understood. It may select other data than a copy covers.
    pub unknown_part: Option<String>,
}

/// Parses an address. `default_password` is used if it has none. No error quotes it, because it may have a password.
pub fn parse(text: &str, tls: TlsFiles, default_password: Option<String>) -> Result<OtherRedis, String> {
    let mut address = Address::parse(text)?;
    let url = Url::parse(text).map_err(|error| format!("invalid address: {error}"))?;
    let is_socket = matches!(address.server, RedisEndpoint::Unix(_));
    let mut unknown_part = url.fragment().map(|_| "the part after #".to_owned());
    let mut database = (!is_socket && !url.path().trim_matches('/').is_empty()).then_some(address.database);
    let mut master = None;
    let mut uses_tls = resp::uses_tls(text);
    for (name, value) in url.query_pairs() {
        match &*name {
            "db" | "database" => match value.parse() {
                Ok(number) if database.is_none_or(|other| other == number) => database = Some(number),
                _ => return Err("invalid address: db is not the number of one database".into()),
            },
            "master" if master.is_none() => master = Some(value.into_owned()),
            "master" => return Err("invalid address: it names several masters".into()),
            "user" | "username" => address.user = address.user.or(Some(value.into_owned())),
            "pass" | "password" => address.password = address.password.or(Some(value.into_owned())),
            "ssl" | "tls" => uses_tls |= !matches!(&*value.to_lowercase(), "false" | "0"),
            _ if TUNING_WORDS.iter().any(|word| name.to_lowercase().contains(word)) => {}
            _ => unknown_part = Some(format!("the parameter {name:?}")),
        }
    }
    let is_password_optional = address.password.is_none();
    // A user without a password must log in, too.
    address.password = address.password.or(default_password).or(address.user.as_ref().map(|_| String::new()));
    let location = Location {
        name: resp::without_password(text),
        is_password_optional: is_password_optional && address.user.is_none(),
        address,
        tls: uses_tls.then_some(tls),
        master,
        is_cluster_port: false,
    };
    let suffix = location.master.as_ref().map(|name| format!("?master={name}")).unwrap_or_default();
    Ok(OtherRedis { id: location.endpoint().to_lowercase() + &suffix, location, database, unknown_part })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<OtherRedis, String> {
        parse(text, TlsFiles::default(), Some("default".into()))
    }

    #[test]
    fn each_form_of_a_database_is_found() {
        let texts = ["redis://h", "redis://h/", "redis://h/0", "redis://h?db=2", "unix:///a/3", "unix:///a?db=0"];
        let expected = [None, None, Some(0), Some(2), None, Some(0)];
        assert_eq!(texts.map(|text| parsed(text).unwrap().database), expected);
    }

    #[test]
    fn only_parts_that_select_no_data_are_ignored() {
        let unknown = |end: &str| parsed(&format!("redis://h{end}")).unwrap().unknown_part;
        assert_eq!(unknown("/0?protocol=3&socket_timeout=5&clientName=web&ssl_cert_reqs=none&ssl=false"), None);
        assert_eq!(unknown("?family=0&lib_name=a&persistent=1&enableOfflineQueue=false&lazy=1&verifyPeer=NONE"), None);
        assert_eq!(unknown("?prefix=geheim").unwrap(), "the parameter \"prefix\"");
        assert_eq!(unknown("#geheim").unwrap(), "the part after #");
        let address = parsed("redis://h?username=ana&password=own").unwrap().location.address;
        assert_eq!([address.user, address.password].map(Option::unwrap), ["ana", "own"]);
    }

    #[test]
    fn parameter_can_turn_tls_on_but_not_off() {
        let texts = ["redis://h", "redis://h?ssl=False", "redis://h?ssl=true", "rediss://h?tls=0"];
        assert_eq!(texts.map(|text| parsed(text).unwrap().location.tls.is_some()), [false, false, true, true]);
    }

    #[test]
    fn invalid_address_is_not_quoted() {
        for end in ["/1?db=2", "?database=geheim", "?master=a&master=b"] {
            let error = parsed(&format!("redis://h{end}")).err().unwrap();
            assert!(error.starts_with("invalid address") && !error.contains("geheim"), "{end}: {error}");
        }
    }

    #[test]
    fn id_does_not_depend_on_the_login() {
        let [plain, closed] = ["redis://old", "rediss://ana:own@OLD:6379/0"].map(|text| parsed(text).unwrap());
        assert_eq!(plain.id, closed.id);
        assert_eq!([plain, closed].map(|it| it.location.address.password.unwrap()), ["default", "own"]);
        assert_eq!(parsed("redis://old?master=a").unwrap().id, "old:6379?master=a");
    }
}
