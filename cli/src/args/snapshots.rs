//! Arguments for snapshots, and for reading the past.

use super::{backup, timeout};
use clap::Args;
use shkv_net::platform;
use shkv_proto::message::{check_history, check_snapshot_ttl};
use std::time::{Duration, SystemTime};

/// Time by which `--as-of` may be ahead of this machine's clock, because it was taken from another one.
const AHEAD_MAX: Duration = Duration::from_secs(60);

/// Selects other rows than the current ones.
#[derive(Debug, Clone, Default, Args)]
#[group(multiple = false)]
pub struct Moment {
    /// Read the past of a keyspace with a history: an age such as 5m, or a time such as "2026-04-01 12:00"
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    pub as_of: Option<SystemTime>,
    /// Read the snapshot with this id, from `shkv snapshot`
    #[arg(long, value_name = "ID")]
    pub snapshot_id: Option<String>,
}

#[derive(Debug, Args)]
pub struct Snapshot {
    /// Keyspaces of the snapshot [default: the one of --keyspace]
    #[arg(value_name = "NAME")]
    pub keyspaces: Vec<String>,
    /// Time after which the snapshot expires, at most 24h
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = ttl)]
    pub ttl: Duration,
    /// Show the past of a keyspace with a history: an age such as 5m, or a time such as "2026-04-01 12:00"
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    pub as_of: Option<SystemTime>,
    /// Release the snapshot with this id, instead of taking one
    #[arg(long, value_name = "ID", conflicts_with_all = ["keyspaces", "ttl", "as_of"])]
    pub release: Option<String>,
    /// List the snapshots of these keyspaces, or of all, instead of taking one
    #[arg(long, conflicts_with_all = ["ttl", "as_of", "release"])]
    pub list: bool,
}

fn ttl(text: &str) -> Result<Duration, String> {
    let time = timeout(text)?;
    check_snapshot_ttl(time.as_millis()).map(|_| time).map_err(|_| "expected 1ms to 24h".into())
}

/// Parses the length of a history.
pub(super) fn history(text: &str) -> Result<Duration, String> {
    if ["off", "none", "0", "0s"].contains(&text) {
        return Ok(Duration::ZERO);
    }
    let length = humantime::parse_duration(text).ok().filter(|length| check_history(length.as_millis().max(1)).is_ok());
    length.ok_or_else(|| "expected 1s to 30d, for example 10m, or off".into())
}

fn past_time(text: &str) -> Result<SystemTime, String> {
    let now = SystemTime::UNIX_EPOCH + platform::unix_time();
    if let Ok(age) = humantime::parse_duration(text.trim_end_matches(" ago")) {
        return Ok(now.checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH));
    }
    match backup::time(text) {
        Ok(time) if time > now + AHEAD_MAX => {
            Err(format!("{text:?} is in the future; a time without an offset from UTC is local time"))
        }
        Ok(time) => Ok(time),
        Err(error) => Err(format!("{error}, or an age such as 5m")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn past_time_is_an_age_or_a_time() {
        let five_minutes_ago = past_time("5m").unwrap();
        assert!(past_time("6m ago").unwrap() < five_minutes_ago && five_minutes_ago < past_time("0s").unwrap());
        assert_eq!(past_time("1970-01-01T00:01:00Z"), Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(60)));
        for wrong in ["", "5", "-5m", "yesterday", "2999-01-01"] {
            assert!(past_time(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn history_is_a_length_within_its_limits_or_off() {
        assert_eq!((history("10m"), history("off")), (Ok(Duration::from_secs(600)), Ok(Duration::ZERO)));
        assert!(["10", "1ns", "999ms", "31d", ""].iter().all(|wrong| history(wrong).is_err()));
    }
}
