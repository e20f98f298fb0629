//! Points on the earth as scores of a sorted set, as in Redis. A score interleaves 26 bits of the longitude with 26 bits of the latitude,
//! so that each cell of a grid is a range of scores. Pure.

use crate::resp::numbers::Score;
use std::collections::BTreeSet;
use std::ops::Range;

/// Bits of each coordinate.
const BITS: u32 = 26;
const LONGITUDE_MAX: f64 = 180.0;
/// The limit of the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
/// Maximum number of cells along each side of a searched area. More cells read fewer members outside of it.
const SIDE_CELLS_MAX: i64 = 4;

/// A position, in degrees.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

/// Returns the index of the smallest cell that contains a coordinate between `-max` and `max`.
fn cell(degrees: f64, max: f64) -> i64 {
    ((degrees + max) / (2.0 * max) * f64::from(1 << BITS)).floor() as i64
}

fn interleave(column: i64, row: i64) -> i64 {
    (0..=BITS).fold(0, |bits, at| bits | (column >> at & 1) << (2 * at + 1) | (row >> at & 1) << (2 * at))
}

impl Point {
    /// Returns the center of the cell of a score.
    pub(super) fn of(score: Score) -> Self {
        let center = |bits: u64, max: f64| {
            let index = (0..32).fold(0, |index, at| index | (bits >> (2 * at) & 1) << at);
            let edge = |index: u64| -max + index as f64 / f64::from(1 << BITS) * (2.0 * max);
            ((edge(index) + edge(index + 1)) / 2.0).clamp(-max, max)
        };
        let bits = score.number() as u64;
        Self { longitude: center(bits >> 1, LONGITUDE_MAX), latitude: center(bits, LATITUDE_MAX) }
    }

    pub(super) fn is_valid(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    pub(super) fn score(self) -> Score {
        Score::new(interleave(cell(self.longitude, LONGITUDE_MAX), cell(self.latitude, LATITUDE_MAX)) as f64)
    }

    /// Returns the standard geohash with 11 characters. The last one is always `0`.
    pub(super) fn text(self) -> Vec<u8> {
        let bits = interleave(cell(self.longitude, LONGITUDE_MAX), cell(self.latitude, 90.0));
        let digits = (1..=10).map(|at| (bits >> (2 * BITS - 5 * at)) as usize & 31);
        digits.chain([0]).map(|digit| b"0123456789bcdefghjkmnpqrstuvwxyz"[digit]).collect()
    }

    /// Returns the distance on a sphere, by the haversine formula.
    pub(super) fn meters_to(self, other: Self) -> f64 {
        let haversine = |a: f64, b: f64| ((b.to_radians() - a.to_radians()) / 2.0).sin().powi(2);
        let cosines = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        let sum = haversine(self.latitude, other.latitude) + cosines * haversine(self.longitude, other.longitude);
        2.0 * EARTH_RADIUS_METERS * sum.sqrt().min(1.0).asin()
    }
}

/// An area around a point, in meters.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

impl Shape {
    pub(super) fn contains(self, center: Point, point: Point) -> bool {
        match self {
            Self::Circle { radius } => center.meters_to(point) <= radius,
            Self::Box { width, height } => {
                let corner = Point { longitude: center.longitude, latitude: point.latitude };
                corner.meters_to(center) <= height / 2.0 && corner.meters_to(point) <= width / 2.0
            }
        }
    }

    /// Returns disjoint ranges of scores, in order, that include all points of the area.
    pub(super) fn scores(self, center: Point) -> Vec<Range<i64>> {
        let (east, north) = match self {
            Self::Circle { radius } => (radius, radius),
            Self::Box { width, height } => (width / 2.0, height / 2.0),
        };
        let north = (north / EARTH_RADIUS_METERS).to_degrees().min(180.0);
        // A distance spans the most degrees of longitude at the latitude that is nearest to a pole.
        let cosine = (center.latitude.abs() + north).min(LATITUDE_MAX).to_radians().cos();
        let sine = (east / EARTH_RADIUS_METERS / 2.0).min(std::f64::consts::FRAC_PI_2).sin() / cosine;
        let east = (2.0 * sine.min(1.0).asin()).to_degrees();
        let (left, right) =
            (cell(center.longitude - east, LONGITUDE_MAX) - 1, cell(center.longitude + east, LONGITUDE_MAX) + 1);
        let bottom = (cell(center.latitude - north, LATITUDE_MAX) - 1).max(0);
        let top = (cell(center.latitude + north, LATITUDE_MAX) + 1).min((1 << BITS) - 1);
        let span = |shift: u32| ((right >> shift) - (left >> shift)).max((top >> shift) - (bottom >> shift));
        let shift = (0..BITS).find(|shift| span(*shift) < SIDE_CELLS_MAX).unwrap_or(BITS);
        let mut cells = BTreeSet::new();
        for column in left >> shift..=right >> shift {
            let column = column.rem_euclid(1 << (BITS - shift)); // the area may cross the antimeridian
            cells.extend((bottom >> shift..=top >> shift).map(|row| interleave(column, row)));
        }
        // Points with the highest longitude or latitude are beyond the grid.
        let edge = 1 << (2 * BITS)..4 << (2 * BITS);
        cells.into_iter().map(|cell| cell << (2 * shift)..(cell + 1) << (2 * shift)).chain([edge]).collect()
    }
}
