//! The options of `CLIENT TRACKING`, and the state of `CLIENT CACHING`. Pure.

use crate::resp::arguments::{not_an_integer, syntax_error, wrong_argument_count};
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use bytes::Bytes;
use shkv_proto::limits::KEY_BYTES_MAX;
use std::collections::BTreeSet;

/// Maximum number of prefixes of a connection.
const PREFIXES_MAX: usize = 1_000;

/// Which keys are tracked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Mode {
    /// All keys that are read.
    #[default]
    Reads,
    /// Keys that are read after `CLIENT CACHING YES`.
    OptIn,
    /// Keys that are not read after `CLIENT CACHING NO`.
    OptOut,
    /// All keys with certain prefixes, in all databases.
    Broadcast,
}

/// The settings of a connection that tracks keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) mode: Mode,
    /// Id of the connection that receives the messages.
    pub(crate) redirect: Option<i64>,
    /// Whether the connection's own writes are not reported.
    pub(crate) is_noloop: bool,
    /// None is a prefix of another. Empty unless the mode is [`Mode::Broadcast`].
    pub(crate) prefixes: BTreeSet<Bytes>,
    /// Whether `CLIENT CACHING` applies to the current command.
    is_marked: bool,
    /// Whether the current command is `CLIENT`, which passes the mark on.
    keeps_mark: bool,
}

impl Settings {
    /// Returns the settings after `CLIENT TRACKING` with these arguments; `None` if it turns tracking off.
    ///
    /// # Errors
    /// The arguments are invalid, or contradict the `current` settings. Clients match on the texts of Redis.
    pub(crate) fn parse(arguments: &[Bytes], current: Option<&Self>) -> Result<Option<Self>, Reply> {
        let (state, mut rest) = arguments.split_first().ok_or_else(|| wrong_argument_count("CLIENT|TRACKING"))?;
        let mut new = Self::default();
        let (mut modes, mut prefixes) = (vec![], vec![]);
        while let Some((option, following)) = rest.split_first() {
            rest = following;
            match (&option.to_ascii_uppercase()[..], following) {
                (b"BCAST", _) => modes.push(Mode::Broadcast),
                (b"OPTIN", _) => modes.push(Mode::OptIn),
                (b"OPTOUT", _) => modes.push(Mode::OptOut),
                (b"NOLOOP", _) => new.is_noloop = true,
                (b"PREFIX", [prefix, following @ ..]) => {
                    prefixes.push(prefix);
                    rest = following;
                }
                (b"REDIRECT", [_, ..]) if new.redirect.is_some() => {
                    return Err(Reply::error("A client can only redirect to a single other client"));
                }
                (b"REDIRECT", [id, following @ ..]) => {
                    new.redirect = Some(integer(id).ok_or_else(not_an_integer)?);
                    rest = following;
                }
                _ => return Err(syntax_error()),
            }
        }
        match &state.to_ascii_uppercase()[..] {
            b"ON" => {}
            b"OFF" => return Ok(None),
            _ => return Err(syntax_error()),
        }
        if !prefixes.is_empty() && !modes.contains(&Mode::Broadcast) {
            return Err(Reply::error("PREFIX option requires BCAST mode to be enabled"));
        }
        new.mode = mode_of(&modes, current.map(|current| current.mode))?;
        new.prefixes = current.map(|current| current.prefixes.clone()).unwrap_or_default();
        if new.mode == Mode::Broadcast && prefixes.is_empty() {
            new.prefixes = [Bytes::new()].into();
        }
        prefixes.into_iter().rev().try_for_each(|prefix| new.add_prefix(prefix))?; // an error names the first
        Ok(Some(new))
    }

    fn add_prefix(&mut self, prefix: &[u8]) -> Result<(), Reply> {
        if prefix.len() > KEY_BYTES_MAX {
            return Err(Reply::error(format_args!(
                "the prefix is {} bytes; the limit is {KEY_BYTES_MAX}",
                prefix.len()
            )));
        }
        if self.prefixes.len() == PREFIXES_MAX {
            return Err(Reply::error(format_args!("a connection may track at most {PREFIXES_MAX} prefixes")));
        }
        if let Some(other) = self.prefixes.iter().find(|other| other.starts_with(prefix) || prefix.starts_with(other)) {
            return Err(Reply::error(format_args!(
                "Prefix '{}' overlaps with the prefix '{}' of this connection",
                prefix.escape_ascii(),
                other.escape_ascii()
            )));
        }
        self.prefixes.insert(Bytes::copy_from_slice(prefix)); // the argument is a slice of the read buffer
        Ok(())
    }

    /// Ends the effect of `CLIENT CACHING` after one command or transaction. Call it before each command.
    pub(crate) fn begin_command(&mut self, name: &str, is_in_transaction: bool) {
        self.is_marked &= self.keeps_mark || is_in_transaction;
        self.keeps_mark = name == "CLIENT";
    }

    /// Executes `CLIENT CACHING`. Between MULTI and EXEC, `YES` applies to all commands, and `NO` to none.
    pub(crate) fn caching(settings: Option<&mut Self>, answer: &[u8], is_in_transaction: bool) -> Reply {
        let Some(settings) = settings else {
            return Reply::error(
                "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT",
            );
        };
        match (&answer.to_ascii_uppercase()[..], settings.mode) {
            (b"YES", Mode::OptIn) => settings.is_marked = true,
            (b"NO", Mode::OptOut) => settings.is_marked |= !is_in_transaction,
            (b"YES", _) => {
                return Reply::error("CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.");
            }
            (b"NO", _) => {
                return Reply::error("CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.");
            }
            _ => return syntax_error(),
        }
        Reply::OK
    }

    /// Returns whether the client may cache what the current command reads.
    pub(crate) fn is_caching(&self) -> bool {
        match self.mode {
            Mode::Reads | Mode::Broadcast => true,
            Mode::OptIn => self.is_marked,
            Mode::OptOut => !self.is_marked,
        }
    }

    /// Returns the number that `CLIENT GETREDIR` reports.
    pub(crate) fn redirect_id(settings: Option<&Self>) -> i64 {
        settings.map_or(-1, |settings| settings.redirect.unwrap_or(0))
    }

    /// Returns the reply to `CLIENT TRACKINGINFO`.
    pub(crate) fn info(settings: Option<&Self>, is_redirect_broken: bool) -> Reply {
        let mut flags = vec![if settings.is_some() { "on" } else { "off" }];
        if let Some(Self { mode, is_marked, is_noloop, .. }) = settings {
            flags.extend(match (mode, is_marked) {
                (Mode::Reads, _) => &[][..],
                (Mode::Broadcast, _) => &["bcast"],
                (Mode::OptIn, false) => &["optin"],
                (Mode::OptIn, true) => &["optin", "caching-yes"],
                (Mode::OptOut, false) => &["optout"],
                (Mode::OptOut, true) => &["optout", "caching-no"],
            });
            flags.extend(is_noloop.then_some("noloop"));
            flags.extend(is_redirect_broken.then_some("broken_redirect"));
        }
        let prefixes = settings.into_iter().flat_map(|settings| settings.prefixes.iter().cloned());
        Reply::Map(vec![
            (Reply::text("flags"), Reply::Set(flags.into_iter().map(Reply::text).collect())),
            (Reply::text("redirect"), Reply::Int(Self::redirect_id(settings))),
            (Reply::text("prefixes"), Reply::bulks(prefixes)),
        ])
    }
}

/// Returns the one mode that the options select.
fn mode_of(options: &[Mode], current: Option<Mode>) -> Result<Mode, Reply> {
    let mode = options.first().copied().unwrap_or_default();
    let is_broadcast = options.contains(&Mode::Broadcast);
    let is_ambiguous = options.iter().any(|other| *other != mode);
    let switch = |modes| format!("You can't switch {modes} while tracking is on: turn it off first");
    Err(Reply::error(match (current, mode) {
        (Some(current), _) if (current == Mode::Broadcast) != is_broadcast => switch("BCAST mode on/off"),
        _ if is_ambiguous && is_broadcast => "OPTIN and OPTOUT are not compatible with BCAST".into(),
        _ if is_ambiguous => "You can't specify both OPTIN mode and OPTOUT mode".into(),
        (Some(Mode::OptIn), Mode::OptOut) | (Some(Mode::OptOut), Mode::OptIn) => switch("OPTIN/OPTOUT mode"),
        _ => return Ok(mode),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str, current: Option<&Settings>) -> Result<Option<Settings>, Reply> {
        Settings::parse(&line.split(' ').map(|word| word.to_owned().into()).collect::<Vec<_>>(), current)
    }

    #[test]
    fn invalid_and_contradictory_options_are_refused() {
        let many: String = (0..=PREFIXES_MAX).map(|number| format!(" PREFIX {number}:")).collect();
        for (before, line, error) in [
            ("OFF", "MAYBE", "syntax error"),
            ("OFF", "ON PREFIX", "syntax error"),
            ("OFF", "ON REDIRECT x", "not an integer"),
            ("OFF", "ON REDIRECT 1 REDIRECT 2", "a single other client"),
            ("OFF", "ON PREFIX a", "requires BCAST"),
            ("OFF", "ON OPTIN BCAST", "not compatible"),
            ("OFF", "ON OPTIN OPTOUT", "both OPTIN"),
            ("OFF", "ON BCAST PREFIX ab PREFIX a", "overlaps"),
            ("OFF", &format!("ON BCAST{many}"), "at most 1000 prefixes"),
            ("OFF", &format!("ON BCAST PREFIX {}", "a".repeat(4_097)), "is 4097 bytes"),
            ("ON BCAST PREFIX a", "ON BCAST PREFIX ab", "overlaps"),
            ("ON BCAST", "ON", "switch BCAST"),
            ("ON", "ON BCAST", "switch BCAST"),
            ("ON OPTIN", "ON OPTOUT", "switch OPTIN"),
        ] {
            let text = parse(line, parse(before, None).unwrap().as_ref()).unwrap_err().into_error_text();
            assert!(text.contains(error), "{before}, {line}: {text}");
        }
    }

    #[test]
    fn caching_applies_to_one_command_or_transaction() {
        let mut settings = parse("on optin", None).unwrap().unwrap();
        for commands in [&["GET"][..], &["CLIENT", "GET"], &["MULTI", "PTTL", "GET", "EXEC"]] {
            settings.begin_command("CLIENT", false);
            assert_eq!(Settings::caching(Some(&mut settings), b"yes", false), Reply::OK);
            for (index, name) in commands.iter().enumerate() {
                settings.begin_command(name, commands[0] == "MULTI" && index > 0);
                assert!(settings.is_caching(), "{name}");
            }
            settings.begin_command("GET", false);
            assert!(!settings.is_caching());
        }
        assert_ne!(Settings::caching(Some(&mut settings), b"no", false), Reply::OK);
        assert_ne!(Settings::caching(None, b"yes", false), Reply::OK);
    }
}
