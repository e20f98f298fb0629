//! Numbers as in Redis: strict parsing of integers, scores and their formatting, and exact sums of decimal fractions. Pure.

use super::grisu::{Digits, digits_of};
use std::cmp::Ordering;

/// Maximum number of decimal places of a sum, as in Redis.
const FRACTION_DIGITS_MAX: u32 = 17;
/// Maximum number of digits for exact addition. Numbers with more digits are added as floating-point numbers.
const DIGITS_MAX: usize = 36;

/// Parses a 64-bit integer in canonical form: no plus sign, leading zeros or spaces.
pub(crate) fn integer(text: &[u8]) -> Option<i64> {
    let (is_negative, digits) = text.strip_prefix(b"-").map_or((false, text), |digits| (true, digits));
    match digits {
        [] => return None,
        [b'0', ..] => return (text == b"0").then_some(0),
        _ => {}
    }
    // Accumulates negative numbers, because `i64::MIN` has no positive counterpart.
    let number = digits.iter().try_fold(0_i64, |number, digit| match digit {
        b'0'..=b'9' => number.checked_mul(10)?.checked_sub(i64::from(digit - b'0')),
        _ => None,
    })?;
    if is_negative { Some(number) } else { number.checked_neg() }
}

/// Parses a floating-point number, which may be infinite but not NaN.
pub(crate) fn float(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

/// Formats a number as Redis and Valkey do.
pub(crate) fn format_float(number: f64) -> String {
    if !number.is_finite() || number == 0.0 {
        return number.to_string();
    }
    if number.fract() == 0.0 && number.abs() <= (1_u64 << 62) as f64 {
        return (number as i64).to_string();
    }
    let sign = if number < 0.0 { "-" } else { "" };
    let Digits { digits, exponent } = digits_of(number.abs());
    let digits = digits.to_string();
    let whole_digits = digits.len() as i32 + exponent;
    let magnitude = whole_digits - 1;
    if exponent >= 0 && magnitude < digits.len() as i32 + 7 {
        return format!("{sign}{digits}{}", "0".repeat(exponent as usize));
    }
    if exponent < 0 && (exponent > -7 || magnitude.abs() < 4) {
        return match whole_digits {
            ..=0 => format!("{sign}0.{}{digits}", "0".repeat(-whole_digits as usize)),
            at => format!("{sign}{}.{}", &digits[..at as usize], &digits[at as usize..]),
        };
    }
    let (first, rest) = digits.split_at(1);
    let point = if rest.is_empty() { "" } else { "." };
    format!("{sign}{first}{point}{rest}e{magnitude:+}")
}

/// The score of a member of a sorted set. It may be infinite, but is never NaN, so that scores have a total order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Score(f64);

impl Score {
    /// Creates a score. NaN becomes 0; NaN in arguments is refused earlier.
    pub(crate) fn new(number: f64) -> Self {
        Self(if number.is_nan() { 0.0 } else { number })
    }

    pub(crate) fn number(self) -> f64 {
        self.0
    }
}

impl PartialEq for Score {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for Score {}

impl PartialOrd for Score {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Score {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.partial_cmp(&other.0).unwrap_or(Ordering::Equal) // never NaN
    }
}

/// Why two numbers cannot be added.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SumError {
    /// An operand is not a number.
    NotANumber,
    /// The sum is infinite.
    Infinite,
}

/// Returns the sum of two decimal numbers as text without an exponent.
///
/// # Errors
/// An operand is not a number, or the sum is infinite.
pub(crate) fn sum(a: &[u8], b: &[u8]) -> Result<String, SumError> {
    if let (Some(a), Some(b)) = (Decimal::parse(a), Decimal::parse(b))
        && let Some(sum) = a.plus(b)
    {
        return Ok(sum.to_string());
    }
    let sum = float(a).ok_or(SumError::NotANumber)? + float(b).ok_or(SumError::NotANumber)?;
    if sum.is_finite() { Ok(format!("{sum}")) } else { Err(SumError::Infinite) }
}

/// A decimal number with the value `digits / 10^scale`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Decimal {
    digits: i128,
    scale: u32,
}

impl Decimal {
    /// Returns `None` if the text is not a number or has too many digits.
    fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let (number, exponent) = match text.split_once(['e', 'E']) {
            Some((number, exponent)) => (number, exponent.parse::<i32>().ok()?),
            None => (text, 0),
        };
        let (is_negative, number) = match number.strip_prefix('-') {
            Some(rest) => (true, rest),
            None => (false, number.strip_prefix('+').unwrap_or(number)),
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = [whole, fraction].concat();
        if digits.is_empty() || digits.len() > DIGITS_MAX || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let digits: i128 = digits.parse().ok()?;
        let scale = i32::try_from(fraction.len()).ok()?.checked_sub(exponent)?;
        let positive = if scale >= 0 {
            Self { digits, scale: scale as u32 }
        } else {
            Self { digits: digits.checked_mul(10_i128.checked_pow(scale.unsigned_abs())?)?, scale: 0 }
        };
        let digits = if is_negative { -positive.digits } else { positive.digits };
        (positive.scale <= DIGITS_MAX as u32).then_some(Self { digits, ..positive })
    }

    fn plus(self, other: Self) -> Option<Self> {
        let scale = self.scale.max(other.scale);
        let scaled = |number: Self| number.digits.checked_mul(10_i128.checked_pow(scale - number.scale)?);
        let digits = scaled(self)?.checked_add(scaled(other)?)?;
        if scale <= FRACTION_DIGITS_MAX {
            return Some(Self { digits, scale });
        }
        // Rounds half to even.
        let unit = 10_i128.checked_pow(scale - FRACTION_DIGITS_MAX)?;
        let (whole, rest) = (digits / unit, (digits % unit).abs());
        let is_up = rest > unit / 2 || (rest == unit / 2 && whole % 2 != 0);
        Some(Self { digits: whole + i128::from(is_up) * digits.signum(), scale: FRACTION_DIGITS_MAX })
    }
}

impl std::fmt::Display for Decimal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let unit = 10_u128.pow(self.scale);
        let (whole, fraction) = (self.digits.unsigned_abs() / unit, self.digits.unsigned_abs() % unit);
        let sign = if self.digits < 0 { "-" } else { "" };
        write!(f, "{sign}{whole}")?;
        if fraction > 0 {
            let digits = format!("{fraction:0width$}", width = self.scale as usize);
            write!(f, ".{}", digits.trim_end_matches('0'))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_parsed() {
        for (text, number) in
            [("0", 0), ("-1", -1), ("9223372036854775807", i64::MAX), ("-9223372036854775808", i64::MIN)]
        {
            assert_eq!(integer(text.as_bytes()), Some(number));
        }
        for text in ["", "-", "-0", "00", "01", "+1", " 1", "1 ", "1.0", "9223372036854775808", "x", "1\0"] {
            assert_eq!(integer(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn floats_are_formatted_like_redis() {
        for (number, text) in [
            (0.1, "0.1"),
            (-3.0, "-3"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (1e16, "10000000000000000"),
            (1.5e17, "150000000000000000"),
            (1e19, "1e+19"),
            (1e-5, "0.00001"),
            (1e-7, "1e-7"),
            (0.000_123_45, "1.2345e-4"),
            (1_766_240_000.123_456_7, "1.7662400001234567e+9"),
            (1e23, "99999999999999990000000"),
            (5e-324, "5e-324"),
            (f64::MAX, "1.7976931348623157e+308"),
            (0.0, "0"),
        ] {
            assert_eq!(format_float(number), text);
            assert_eq!(float(text.as_bytes()), Some(number));
        }
        assert_eq!((float(b"nan"), float(b""), float(b" 1")), (None, None, None));
    }

    proptest::proptest! {
        #[test]
        fn formatted_float_is_parsed_as_the_same_number(bits: u64, shift in 0..64_u32) {
            for number in [bits, bits >> shift, bits << shift].map(f64::from_bits).into_iter().filter(|it| !it.is_nan()) {
                assert_eq!(float(format_float(number).as_bytes()).map(f64::to_bits), Some(number.to_bits()));
            }
        }
    }

    #[test]
    fn decimal_sums_are_exact() {
        for (a, b, expected) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("3.0e3", "200", "3200"),
            ("1", "-1.1", "-0.1"),
            ("17179869184", "1.5", "17179869185.5"),
            ("5", "-5.0", "0"),
            ("-.5", "1.", "0.5"),
            ("0.00000000000000000049", "1", "1"),
            ("0.02439024390243902", "-0.024390243902439025", "0"),
            ("0.000000000000000006", "0", "0.00000000000000001"),
            ("1e20", "1e-3", "100000000000000000000.001"),
            ("1e40", "1", "10000000000000000000000000000000000000000"),
        ] {
            assert_eq!(sum(a.as_bytes(), b.as_bytes()).as_deref(), Ok(expected), "{a} + {b}");
        }
        for (a, b, error) in [
            ("a", "1", SumError::NotANumber),
            ("1", "", SumError::NotANumber),
            ("1", " 1", SumError::NotANumber),
            ("nan", "1", SumError::NotANumber),
            ("1", "+inf", SumError::Infinite),
            ("1e308", "1e308", SumError::Infinite),
        ] {
            assert_eq!(sum(a.as_bytes(), b.as_bytes()), Err(error), "{a} + {b}");
        }
    }
}
