//! Parses CONFIG. Pure.

use super::table::unknown_subcommand;
use crate::channels::EventFlags;
use crate::resp::arguments::wrong_argument_count;
use crate::resp::glob::Glob;
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// Settings that clients and tools read with CONFIG GET.
const SETTINGS: [(&str, &str); 8] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "16"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("proto-max-bulk-len", "16777216"),
    ("save", ""),
    ("timeout", "0"),
];

/// Further settings for clients of Redis Cluster. StackExchange.Redis would not follow a redirect to a former replica.
const CLUSTER_SETTINGS: [(&str, &str); 3] =
    [("cluster-enabled", "yes"), ("replica-read-only", "no"), ("slave-read-only", "no")];

/// The setting that is stored in the cluster.
pub(crate) const EVENT_FLAGS: &str = "notify-keyspace-events";
/// Maximum number of patterns of CONFIG GET; more are ignored.
const PATTERNS_MAX: usize = 64;
/// Maximum of `slowlog-max-len`. An entry has up to 4 KiB of arguments.
const SLOW_ENTRIES_MAX: i64 = 1_024;

/// How CONFIG is executed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Config {
    /// Reply with the `fixed` settings, and the current values of the others.
    Get {
        fixed: Vec<(Reply, Reply)>,
        for_cluster: Vec<(Reply, Reply)>,
        slow_log: Vec<SlowLogSetting>,
        has_event_flags: bool,
    },
    /// Change these settings.
    Set { slow_log: Vec<(SlowLogSetting, i64)>, event_flags: Option<EventFlags> },
    /// Reset the counters of INFO.
    ResetStats,
}

impl Config {
    /// Parses the arguments of CONFIG.
    ///
    /// # Errors
    /// The arguments are invalid, or would change a setting that cannot be changed.
    pub(crate) fn parse(arguments: &[Bytes]) -> Result<Self, Reply> {
        let (first, rest) = arguments.split_first().ok_or_else(|| wrong_argument_count("CONFIG"))?;
        match (&first.to_ascii_uppercase()[..], rest) {
            (b"GET", [_, ..]) => Self::get(rest),
            (b"SET", [_, ..]) => Self::set(rest),
            (b"RESETSTAT", []) => Ok(Self::ResetStats),
            (b"SET", []) => Err(wrong_argument_count("config|set")),
            (b"REWRITE", _) => Err(Reply::error("The server is running without a config file")),
            _ => Err(unknown_subcommand("CONFIG", first)),
        }
    }

    fn get(patterns: &[Bytes]) -> Result<Self, Reply> {
        let patterns = patterns.iter().map(|pattern| Glob::parse(&pattern.to_ascii_lowercase()));
        let patterns: Vec<Glob> = patterns.take(PATTERNS_MAX).collect::<Result<_, _>>()?;
        let is_wanted = |name: &str| patterns.iter().any(|pattern| pattern.matches(name.as_bytes()));
        let wanted = |settings: &[(&'static str, &'static str)]| {
            let found = settings.iter().filter(|(name, _)| is_wanted(name));
            found.map(|(name, value)| (Reply::text(name), Reply::text(value))).collect()
        };
        Ok(Self::Get {
            fixed: wanted(&SETTINGS),
            for_cluster: wanted(&CLUSTER_SETTINGS),
            slow_log: SlowLogSetting::ALL.into_iter().filter(|setting| is_wanted(setting.name())).collect(),
            has_event_flags: is_wanted(EVENT_FLAGS),
        })
    }

    fn set(pairs: &[Bytes]) -> Result<Self, Reply> {
        let mut slow_log = Vec::new();
        let mut event_flags = None;
        for pair in pairs.chunks(2) {
            let [name, value] = pair else { return Err(refusal()) };
            let is_named = |known: &str| name.eq_ignore_ascii_case(known.as_bytes());
            if let Some(setting) = SlowLogSetting::ALL.into_iter().find(|setting| is_named(setting.name())) {
                slow_log.push((setting, setting.parse(value)?));
            } else if is_named(EVENT_FLAGS) {
                let text = "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.";
                event_flags = Some(EventFlags::parse(value).ok_or_else(|| invalid_value(EVENT_FLAGS, text))?);
            } else if !accepts_value(name, value) {
                return Err(refusal());
            }
        }
        Ok(Self::Set { slow_log, event_flags })
    }
}

/// A setting of one balancer's slow log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SlowLogSetting {
    ThresholdUs,
    EntriesMax,
}

impl SlowLogSetting {
    const ALL: [Self; 2] = [Self::ThresholdUs, Self::EntriesMax];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::ThresholdUs => "slowlog-log-slower-than",
            Self::EntriesMax => "slowlog-max-len",
        }
    }

    fn parse(self, value: &[u8]) -> Result<i64, Reply> {
        let range = match self {
            Self::ThresholdUs => -1..=i64::MAX,
            Self::EntriesMax => 0..=SLOW_ENTRIES_MAX,
        };
        let text = format!("argument must be between {} and {} inclusive", range.start(), range.end());
        integer(value).filter(|value| range.contains(value)).ok_or_else(|| invalid_value(self.name(), &text))
    }
}

fn refusal() -> Reply {
    Reply::error("CONFIG SET failed - settings are options of the command that starts shkv")
}

fn invalid_value(name: &str, text: &str) -> Reply {
    Reply::error(format_args!("CONFIG SET failed (possibly related to argument '{name}') - {text}"))
}

/// Returns whether `CONFIG SET` may succeed without effect: the setting has this value already, or only tunes how Redis stores collections.
fn accepts_value(name: &[u8], value: &[u8]) -> bool {
    let name = name.to_ascii_lowercase();
    ["hash-max-", "list-max-", "list-compress-", "set-max-", "zset-max-"]
        .iter()
        .any(|start| name.starts_with(start.as_bytes()))
        || SETTINGS.iter().any(|(setting, current)| name == setting.as_bytes() && value == current.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_get_matches_patterns() {
        let get = |pattern: &'static str| match Config::parse(&["get".into(), pattern.into()]) {
            Ok(Config::Get { fixed, slow_log, has_event_flags, .. }) => (fixed, slow_log.len(), has_event_flags),
            other => panic!("{other:?}"),
        };
        assert_eq!(get("SAVE"), (vec![(Reply::text("save"), Reply::text(""))], 0, false));
        assert_eq!(get("append*").0.len(), 2);
        assert_eq!(get("none"), (vec![], 0, false));
        assert_eq!(get("slowlog*"), (vec![], 2, false));
        assert_eq!(get("notify*"), (vec![], 0, true));
    }
}
