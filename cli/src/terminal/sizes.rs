//! Parses and formats sizes in bytes, and formats durations. Pure.

use bytesize::ByteSize;
use std::time::Duration;

/// Supported units in lower case, and their sizes in bytes. Single letters are binary units; `bytesize` would parse
/// them as decimal ones.
const UNITS: &[(&str, u64)] = &[
    ("", 1),
    ("b", 1),
    ("k", 1 << 10),
    ("kib", 1 << 10),
    ("kb", 1_000),
    ("m", 1 << 20),
    ("mib", 1 << 20),
    ("mb", 1_000_000),
    ("g", 1 << 30),
    ("gib", 1 << 30),
    ("gb", 1_000_000_000),
    ("t", 1 << 40),
    ("tib", 1 << 40),
    ("tb", 1_000_000_000_000),
];

/// Parses a size such as `64MiB`, `64M`, `1.5 GB` or `4096`.
pub fn parse(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit = unit.trim().to_ascii_lowercase();
    let error = || format!("invalid size {text:?}: expected for example 4096, 64KiB, 64MiB or 2GiB");
    let factor = UNITS.iter().find(|(name, _)| *name == unit).map(|(_, factor)| *factor).ok_or_else(error)?;
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(factor).ok_or_else(error);
    }
    let fraction: f64 = number.parse().map_err(|_| error())?;
    let bytes = fraction * factor as f64;
    if bytes.is_finite() && bytes < (1_u64 << 53) as f64 { Ok(bytes as u64) } else { Err(error()) }
}

/// Formats a duration with days as the largest unit, because `humantime` would also use months of 30.44 days.
pub fn show_time(time: Duration) -> String {
    const DAY_S: u64 = 86_400;
    let rest = Duration::new(time.as_secs() % DAY_S, time.subsec_nanos());
    let days = match time.as_secs() / DAY_S {
        0 => return humantime::format_duration(rest).to_string(),
        1 => "1day".to_owned(),
        days => format!("{days}days"),
    };
    if rest.is_zero() { days } else { format!("{days} {}", humantime::format_duration(rest)) }
}

/// Formats a size in the largest binary unit in which it is at least 1, such as `1.5 KiB`.
pub fn show(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_days_but_no_months() {
        let day = Duration::from_secs(86_400);
        let shown = [day, day * 60, day * 400 - Duration::from_millis(1_500), day / 24, Duration::ZERO].map(show_time);
        assert_eq!(shown, ["1day", "60days", "399days 23h 59m 58s 500ms", "1h", "0s"]);
    }

    #[test]
    fn size_parses_common_notations() {
        let sizes = [("4096", 4_096), ("64MiB", 64 << 20), ("64 m", 64 << 20), ("1.5k", 1_536), ("2GB", 2_000_000_000)];
        for (text, bytes) in sizes {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "1.2.3", "-1", "12 parsecs", "99999999999999TiB", "1e3"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_are_shown_in_a_fitting_unit() {
        assert_eq!((show(12), show(1_536), show(64 << 20)), ("12 B".into(), "1.5 KiB".into(), "64.0 MiB".into()));
    }
}
