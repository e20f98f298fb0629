//! Evaluates the headers `If-Match` and `If-None-Match` (RFC 9110, sections 8.8.3 and 13.1) for rows.
//!
//! The ETag of a row is its version in quotes. Compression changes the tag, because the bytes differ: nginx makes it weak (`W/"7"`), while
//! Apache and this server write `"7-gzip"`. Any other tag matches no row.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use shkv_proto::message::Condition;

/// The suffix of the version in the ETag of a compressed response.
const GZIP: &str = "-gzip";

/// Returns the ETag of a version.
pub(crate) fn etag(version: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{version}\"")).unwrap_or_else(|_| HeaderValue::from_static("\"\""))
}

/// Returns the ETag for the compressed form of a response.
pub(crate) fn compressed(tag: &HeaderValue) -> Option<HeaderValue> {
    let bare = tag.to_str().ok()?.strip_suffix('"')?;
    HeaderValue::try_from(format!("{bare}{GZIP}\"")).ok()
}

/// The value of a conditional header.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Tags {
    /// `*`: any existing row.
    Any,
    /// Each tag as it was sent, with the row version in it. The version is `None` if the tag contains none; such a tag matches no row.
    List(Vec<(String, Option<u64>)>),
}

impl Tags {
    fn read(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Self>, String> {
        let lines: Vec<&str> = headers.get_all(name).iter().map(|line| line.to_str().unwrap_or("?").trim()).collect();
        match lines[..] {
            [] => Ok(None),
            ["*"] => Ok(Some(Self::Any)),
            _ => {
                let text = lines.join(",");
                let tags = tags_in(&text).filter(|tags| !tags.is_empty());
                let invalid_header =
                    || format!("invalid header {name}: {text:?}; expected * or quoted versions, such as \"7\"");
                Ok(Some(Self::List(tags.ok_or_else(invalid_header)?)))
            }
        }
    }

    /// Returns the first tag that matches a version, as it was sent. Weak tags match only if `allow_weak`.
    fn matching(&self, version: Option<u64>, allow_weak: bool) -> Option<&str> {
        match self {
            Self::Any => version.map(|_| "*"),
            Self::List(tags) => {
                let is_match = |(tag, tag_version): &&(String, Option<u64>)| {
                    tag_version.is_some() && *tag_version == version && (allow_weak || !tag.starts_with("W/"))
                };
                tags.iter().find(is_match).map(|(tag, _)| &tag[..])
            }
        }
    }

    /// Returns the version in the list's strong tags, if exactly one of them contains a version.
    fn only(&self) -> Option<u64> {
        let Self::List(tags) = self else { return None };
        let mut versions = tags.iter().filter(|(tag, _)| !tag.starts_with("W/")).filter_map(|(_, version)| *version);
        versions.next().filter(|_| versions.next().is_none())
    }
}

/// Parses a list of tags for [`Tags::List`]. Returns `None` if the list is invalid.
fn tags_in(text: &str) -> Option<Vec<(String, Option<u64>)>> {
    let mut tags = Vec::new();
    let mut rest = text.trim_start_matches([',', ' ', '\t']);
    while !rest.is_empty() {
        let opaque = rest.strip_prefix("W/").unwrap_or(rest).strip_prefix('"')?;
        let (inner, behind) = opaque.split_once('"')?;
        let version = inner.strip_suffix(GZIP).unwrap_or(inner);
        let version = version.parse::<u64>().ok().filter(|number| number.to_string() == version);
        tags.push((rest[..rest.len() - behind.len()].to_owned(), version));
        let behind = behind.trim_start();
        if !behind.is_empty() && !behind.starts_with(',') {
            return None;
        }
        rest = behind.trim_start_matches([',', ' ', '\t']);
    }
    Some(tags)
}

/// The conditional headers of a request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Conditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

/// The result of evaluating the conditions of a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ReadOutcome {
    /// Respond as if there were no conditions: with the row or 404.
    Answer,
    /// Respond with 304 and this ETag, which the client's cached copy has.
    NotModified(HeaderValue),
    /// Respond with 412.
    Failed,
}

impl Conditions {
    /// Parses the conditional headers.
    ///
    /// # Errors
    /// A message for the client that names the invalid header.
    pub(crate) fn read(headers: &HeaderMap) -> Result<Self, String> {
        let read = |name| Tags::read(headers, &name);
        Ok(Self { if_match: read(header::IF_MATCH)?, if_none_match: read(header::IF_NONE_MATCH)? })
    }

    /// Evaluates the conditions for a read of a row with this version, in the order of RFC 9110, section 13.2.2.
    pub(crate) fn evaluate_read(&self, version: Option<u64>) -> ReadOutcome {
        if self.if_match.as_ref().is_some_and(|tags| tags.matching(version, false).is_none()) {
            return ReadOutcome::Failed;
        }
        match self.if_none_match.as_ref().and_then(|tags| tags.matching(version, true)) {
            None => ReadOutcome::Answer,
            // A cache finds its compressed copy only by the ETag that the copy was sent with.
            Some(tag) if tag.ends_with("-gzip\"") => ReadOutcome::NotModified(
                HeaderValue::try_from(tag).unwrap_or_else(|_| etag(version.unwrap_or_default())),
            ),
            Some(_) => ReadOutcome::NotModified(etag(version.unwrap_or_default())),
        }
    }

    /// Returns the condition of a write, for the shard to check. Returns `None` if no [`Condition`] can express the headers; the caller
    /// then reads the row, checks [`Conditions::allow`] and makes the write conditional on the version that it has read.
    ///
    /// # Errors
    /// A message for the client if the headers contradict each other, or if `If-None-Match` would hold for every row.
    pub(crate) fn write_condition(&self) -> Result<Option<Condition<'static>>, String> {
        match (&self.if_match, &self.if_none_match) {
            (None, None) => Ok(Some(Condition::Always)),
            (Some(Tags::Any), None) => Ok(Some(Condition::Present)),
            (None, Some(Tags::Any)) => Ok(Some(Condition::Absent)),
            (Some(tags), None) => Ok(tags.only().map(Condition::Version)),
            // Usually a quoted star, or the missing version of a row that the client has not found, such as "None".
            (None, Some(Tags::List(tags))) if tags.iter().all(|(_, version)| version.is_none()) => {
                Err("If-None-Match names no version, so it would always hold; send * without quotes if the row must be missing".into())
            }
            (None, Some(Tags::List(_))) => Ok(None),
            (Some(_), Some(_)) => Err("the request has both If-Match and If-None-Match; send only one of them".into()),
        }
    }

    /// Returns whether the conditions permit a write to a row of this version, or to a missing row.
    pub(crate) fn allow(&self, version: Option<u64>) -> bool {
        self.evaluate_read(version) == ReadOutcome::Answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conditions(lines: &[(&'static str, &'static str)]) -> Result<Conditions, String> {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, HeaderValue::from_static(value));
        }
        Conditions::read(&headers)
    }

    #[test]
    fn read_conditions_follow_http() {
        let same = |tag: &'static str| ReadOutcome::NotModified(HeaderValue::from_static(tag));
        for (lines, verdict) in [
            (&[][..], ReadOutcome::Answer),
            (&[("if-none-match", "\"7\"")], same("\"7\"")),
            (&[("if-none-match", "W/\"7\"")], same("\"7\"")),
            (&[("if-none-match", "\"7-gzip\"")], same("\"7-gzip\"")),
            (&[("if-none-match", "\"a,b\" , W/\"7\",\"8\"")], same("\"7\"")),
            (&[("if-none-match", "\"6\""), ("if-none-match", "\"7\"")], same("\"7\"")),
            (&[("if-none-match", "*")], same("\"7\"")),
            (&[("if-none-match", "\"of-another-server\"")], ReadOutcome::Answer),
            (&[("if-none-match", "\"07\"")], ReadOutcome::Answer),
            (&[("if-match", "\"7\"")], ReadOutcome::Answer),
            (&[("if-match", "\"6\", \"7-gzip\"")], ReadOutcome::Answer),
            (&[("if-match", "W/\"7\"")], ReadOutcome::Failed),
            (&[("if-match", "\"of-another-server\"")], ReadOutcome::Failed),
            (&[("if-match", "\"7\""), ("if-none-match", "\"7\"")], same("\"7\"")),
        ] {
            assert_eq!(conditions(lines).unwrap().evaluate_read(Some(7)), verdict, "{lines:?}");
        }
        assert_eq!(conditions(&[("if-none-match", "*")]).unwrap().evaluate_read(None), ReadOutcome::Answer);
        assert_eq!(conditions(&[("if-match", "*")]).unwrap().evaluate_read(None), ReadOutcome::Failed);
        for bad in ["7", "\"7", "\"7\" \"8\"", "", "*, \"7\"", "w/\"7\""] {
            assert!(conditions(&[("if-match", bad)]).is_err(), "{bad}");
        }
    }

    #[test]
    fn write_conditions_are_checked_by_shard() {
        let write = |lines: &[_]| conditions(lines).unwrap().write_condition();
        assert_eq!(write(&[]), Ok(Some(Condition::Always)));
        assert_eq!(write(&[("if-match", "\"7\"")]), Ok(Some(Condition::Version(7))));
        assert_eq!(write(&[("if-match", "\"7\", \"x\"")]), Ok(Some(Condition::Version(7))));
        assert_eq!(write(&[("if-match", "*")]), Ok(Some(Condition::Present)));
        assert_eq!(write(&[("if-none-match", "*")]), Ok(Some(Condition::Absent)));
        for (line, allowed) in [
            (("if-match", "\"7\", \"8\""), [false, true, true, false]),
            (("if-match", "W/\"7\""), [false; 4]),
            (("if-none-match", "\"7\""), [true, false, true, true]),
            (("if-none-match", "W/\"7\", \"8\""), [true, false, false, true]),
        ] {
            assert_eq!(write(&[line]), Ok(None), "{line:?}");
            let conditions = conditions(&[line]).unwrap();
            assert_eq!([None, Some(7), Some(8), Some(9)].map(|version| conditions.allow(version)), allowed, "{line:?}");
        }
        assert!(write(&[("if-match", "\"7\""), ("if-none-match", "*")]).is_err());
        for always_true in ["\"*\"", "\"None\"", "\"\""] {
            assert!(write(&[("if-none-match", always_true)]).is_err(), "{always_true}");
        }
    }

    #[test]
    fn compressed_response_has_different_etag() {
        assert_eq!(compressed(&etag(7)).unwrap(), "\"7-gzip\"");
    }
}
