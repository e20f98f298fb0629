//! Commands on geospatial indexes, which are sorted sets whose scores are positions. Pure.

use super::geohash::{Point, Shape};
use super::reserve_work;
use crate::commands::collections::OpResult;
use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::numbers::Score;
use crate::resp::reply::Reply;
use crate::storage::collections::contents::Contents;
use crate::storage::collections::scores::Sorted;
use crate::storage::rows::RowSet;
use crate::storage::tree;
use bytes::Bytes;

/// The work of computing a member's distance, in processed bytes.
const MEMBER_WORK: usize = 256;

fn parse_point(rest: &mut Arguments<'_>) -> Result<Point, Reply> {
    const INVALID: &str = "value is not a valid float";
    let point @ Point { longitude, latitude } =
        Point { longitude: rest.float(INVALID)?, latitude: rest.float(INVALID)? };
    let invalid = || Reply::error(format_args!("invalid longitude,latitude pair {longitude:.6},{latitude:.6}"));
    point.is_valid().then_some(point).ok_or_else(invalid)
}

/// Parses a unit, and returns its length in meters.
fn parse_unit(rest: &mut Arguments<'_>) -> Result<f64, Reply> {
    match rest.option().as_deref() {
        Some("M") => Ok(1.0),
        Some("KM") => Ok(1_000.0),
        Some("FT") => Ok(0.3048),
        Some("MI") => Ok(1_609.34),
        _ => Err(Reply::error("unsupported unit provided. please use M, KM, FT, MI")),
    }
}

/// Parses a radius, or a width and a height, and the unit.
fn parse_shape(rest: &mut Arguments<'_>, is_box: bool) -> Result<(Shape, f64), Reply> {
    if is_box {
        let (width, height) = (rest.float("need numeric width")?, rest.float("need numeric height")?);
        if width < 0.0 || height < 0.0 {
            return Err(Reply::error("height or width cannot be negative"));
        }
        return parse_unit(rest).map(|unit| (Shape::Box { width: width * unit, height: height * unit }, unit));
    }
    match rest.float("need numeric radius")? {
        ..0.0 => Err(Reply::error("radius cannot be negative")),
        radius => parse_unit(rest).map(|unit| (Shape::Circle { radius: radius * unit }, unit)),
    }
}

fn distance_reply(distance: f64) -> Reply {
    Reply::Bulk(format!("{distance:.4}").into())
}

fn point_reply(point: Point) -> Reply {
    Reply::Array([point.longitude, point.latitude].map(|degrees| Reply::Double(Score::new(degrees))).into())
}

fn points_of(rows: &mut RowSet, key: &Bytes, members: &[Bytes]) -> Result<Vec<Option<Point>>, Reply> {
    rows.with_sorted(key, |sorted| {
        sorted.expect_members(members.len());
        tree::all(members.iter().map(|member| Ok(sorted.score(member)?.map(Point::of)))).map(OpResult::unchanged)
    })
}

/// GEOADD.
pub(super) fn add(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let mut words = vec![rest.key()?];
    let (mut only_new, mut only_old) = (false, false);
    while let Some(option @ ("NX" | "XX" | "CH")) = rest.peek().as_deref() {
        (only_new, only_old) = (only_new || option == "NX", only_old || option == "XX");
        words.push(rest.next()?);
    }
    if rest.is_empty() || !rest.count().is_multiple_of(3) || (only_new && only_old) {
        return Err(syntax_error());
    }
    while !rest.is_empty() {
        words.extend([parse_point(rest)?.score().number().to_string().into(), rest.next()?]);
    }
    crate::commands::collections::CollectionCommand::parse("ZADD", &words)?
        .expect("ZADD is a command on collections")
        .run(rows)
}

/// GEOPOS, GEOHASH.
pub(super) fn positions(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (key, members) = (rest.key()?, rest.all().unwrap_or_default());
    let reply = |point: Option<Point>| match rest.name {
        "GEOPOS" => point.map_or(Reply::NullArray, point_reply),
        _ => point.map_or(Reply::Null, |point| Reply::Bulk(point.text().into())),
    };
    Ok(Reply::Array(points_of(rows, &key, &members)?.into_iter().map(reply).collect()))
}

/// GEODIST.
pub(super) fn distance(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (key, members) = (rest.key()?, [rest.next()?, rest.next()?]);
    let unit = if rest.count() == 1 { parse_unit(rest)? } else { 1.0 };
    Ok(match points_of(rows, &key, &members)?[..] {
        [Some(from), Some(to)] => distance_reply(from.meters_to(to) / unit),
        _ => Reply::Null,
    })
}

enum Center {
    Point(Point),
    Member(Bytes),
}

/// The options of a search.
#[derive(Default)]
struct Search {
    center: Option<Center>,
    /// The area, and the unit of distances in meters.
    shape: Option<(Shape, f64)>,
    is_descending: Option<bool>,
    count: Option<usize>,
    /// Whether any `count` members may be returned, instead of the nearest.
    is_any: bool,
    with_distance: bool,
    with_score: bool,
    with_point: bool,
    target: Option<Bytes>,
    stores_distance: bool,
}

impl Search {
    /// Parses what follows the key that is searched.
    fn parse(rest: &mut Arguments<'_>, target: Option<Bytes>) -> Result<Self, Reply> {
        let (mut search, name) = (Self { target, ..Self::default() }, rest.name);
        if name.starts_with("GEORADIUS") {
            let is_member = name.contains("BYMEMBER");
            search.center =
                Some(if is_member { Center::Member(rest.next()?) } else { Center::Point(parse_point(rest)?) });
            search.shape = Some(parse_shape(rest, false)?);
        }
        while let Some(option) = rest.option() {
            match (&option[..], rest.count()) {
                ("WITHDIST", _) => search.with_distance = true,
                ("WITHHASH", _) => search.with_score = true,
                ("WITHCOORD", _) => search.with_point = true,
                ("ANY", _) => search.is_any = true,
                ("ASC" | "DESC", _) => search.is_descending = Some(option == "DESC"),
                ("COUNT", 1..) => match rest.integer()? {
                    ..=0 => return Err(Reply::error("COUNT must be > 0")),
                    count => search.count = Some(count as usize),
                },
                ("STORE" | "STOREDIST", 1..) if matches!(name, "GEORADIUS" | "GEORADIUSBYMEMBER") => {
                    (search.target, search.stores_distance) = (Some(rest.key()?), option == "STOREDIST");
                }
                ("STOREDIST", _) if name == "GEOSEARCHSTORE" => search.stores_distance = true,
                ("FROMMEMBER", 1..) if search.center.is_none() => search.center = Some(Center::Member(rest.next()?)),
                ("FROMLONLAT", 2..) if search.center.is_none() => {
                    search.center = Some(Center::Point(parse_point(rest)?));
                }
                ("BYRADIUS", 2..) | ("BYBOX", 3..) if search.shape.is_none() => {
                    search.shape = Some(parse_shape(rest, option == "BYBOX")?);
                }
                _ => return Err(syntax_error()),
            }
        }
        if search.target.is_some() && search.has_details() {
            let what = if name == "GEOSEARCHSTORE" { name } else { "STORE option in GEORADIUS" };
            return Err(Reply::error(format_args!(
                "{what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )));
        }
        if search.is_any && search.count.is_none() {
            return Err(Reply::error("the ANY argument requires COUNT argument"));
        }
        Ok(search)
    }

    fn has_details(&self) -> bool {
        self.with_distance || self.with_score || self.with_point
    }

    /// Returns the members that are found, in the order of the reply, with their scores and distances.
    fn run(&self, name: &str, key: &Bytes, rows: &mut RowSet) -> Result<Vec<(Bytes, Score, f64)>, Reply> {
        let missing = |what| Reply::error(format_args!("exactly one of {what} can be specified for {name}"));
        let center = self.center.as_ref().ok_or_else(|| missing("FROMMEMBER or FROMLONLAT"))?;
        let (shape, unit) = self.shape.ok_or_else(|| missing("BYRADIUS and BYBOX"))?;
        let center = match center {
            Center::Point(point) => *point,
            Center::Member(_) if rows.row(key).is_none() => return Ok(vec![]),
            Center::Member(member) => points_of(rows, key, std::slice::from_ref(member))?[0]
                .ok_or_else(|| Reply::error("could not decode requested zset member"))?,
        };
        let cells = rows.with_sorted(key, |sorted| {
            let ranges = shape.scores(center).into_iter();
            tree::all(ranges.map(|range| sorted.between(Score::new(range.start as f64), Score::new(range.end as f64))))
                .map(OpResult::unchanged)
        })?;
        reserve_work(rows, cells.iter().map(Vec::len).sum::<usize>() * MEMBER_WORK)?;
        let found = cells.into_iter().flatten().filter_map(|(member, score)| {
            let point = Point::of(score);
            shape.contains(center, point).then(|| (member, score, center.meters_to(point) / unit))
        });
        let count = self.count.unwrap_or(usize::MAX);
        let mut found: Vec<_> = found.take(if self.is_any { count } else { usize::MAX }).collect();
        if self.is_descending.is_some() || (self.count.is_some() && !self.is_any) {
            found.sort_by(
                |a, b| if self.is_descending == Some(true) { b.2.total_cmp(&a.2) } else { a.2.total_cmp(&b.2) },
            );
        }
        found.truncate(count);
        Ok(found)
    }
}

/// GEOSEARCH, GEOSEARCHSTORE, GEORADIUS and its variants.
pub(super) fn search(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let target = (rest.name == "GEOSEARCHSTORE").then(|| rest.key()).transpose()?;
    let (key, search) = (rest.key()?, Search::parse(rest, target)?);
    let found = search.run(rest.name, &key, rows)?.into_iter();
    if let Some(target) = &search.target {
        let scored =
            |(member, score, distance)| (member, if search.stores_distance { Score::new(distance) } else { score });
        let sorted = Sorted::new(&found.map(scored).collect::<Vec<_>>(), &rows.pages);
        return Ok(rows.put_collection(target, Contents::Sorted(sorted)));
    }
    let reply = |(member, score, distance): (Bytes, Score, f64)| {
        if !search.has_details() {
            return Reply::Bulk(member);
        }
        let mut parts = vec![Reply::Bulk(member)];
        parts.extend(search.with_distance.then(|| distance_reply(distance)));
        parts.extend(search.with_score.then(|| Reply::Int(score.number() as i64)));
        parts.extend(search.with_point.then(|| point_reply(Point::of(score))));
        Reply::Array(parts)
    };
    Ok(Reply::Array(found.map(reply).collect()))
}
