//! Parses the address of the other Redis, without ignoring any part of it. Pure.

use super::link::Location;
use crate::load::sources::resp::{self, Address, RedisEndpoint};
use crate::tls_files::TlsFiles;
use url::Url;

/// The other side of a migration.
pub struct OtherRedis {
    pub location: Location,
    /// Identifies it in the record of a migration.
    pub id: String,
    /// The database that its address names.
    pub database: Option<u32>,
}

/// Parses an address. `default_password` is used if it has none. No error quotes it, because it may have a password.
pub fn parse(text: &str, tls: TlsFiles, default_password: Option<String>) -> Result<OtherRedis, String> {
    let mut address = Address::parse(text)?;
    let url = Url::parse(text).map_err(|error| format!("invalid address: {error}"))?;
    let is_socket = matches!(address.server, RedisEndpoint::Unix(_));
    if url.fragment().is_some() {
        return Err("invalid address: remove its part after #".into());
    }
    let mut database = Some(address.database).filter(|_| !is_socket && !url.path().trim_matches('/').is_empty());
    let mut master = None;
    for (name, value) in url.query_pairs() {
        match &*name {
            "db" => match value.parse() {
                Ok(number) if database.is_none_or(|other| other == number) => database = Some(number),
                _ => return Err("invalid address: db is not the number of one database".into()),
            },
            "master" if master.is_none() => master = Some(value.into_owned()),
            "user" | "pass" if is_socket => {}
            _ => return Err(format!("invalid address: the parameter {name:?} is repeated or not supported")),
        }
    }
    let is_password_optional = address.password.is_none();
    // A user without a password must log in, too.
    address.password = address.password.or(default_password).or(address.user.as_ref().map(|_| String::new()));
    let location = Location {
        name: resp::without_password(text),
        is_password_optional: is_password_optional && address.user.is_none(),
        address,
        tls: resp::uses_tls(text).then_some(tls),
        master,
        is_cluster_port: false,
    };
    let suffix = location.master.as_ref().map(|name| format!("?master={name}")).unwrap_or_default();
    Ok(OtherRedis { id: location.endpoint().to_lowercase() + &suffix, location, database })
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
    fn no_part_is_ignored_or_quoted() {
        for end in ["/1?db=2", "?db=", "?password=geheim", "?master=a&master=b", "#geheim"] {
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
