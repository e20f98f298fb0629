//! The decimal digits of a floating-point number, by Grisu2 (Loitsch, "Printing floating-point numbers quickly and accurately with
//! integers", 2010). Pure.
//!
//! The digits identify the number, but for about one number in a thousand they are not the shortest ones, which the standard library
//! prints. Redis and Valkey use this algorithm, and clients compare scores as text.

/// Decimal exponent of the first of [`POWERS`].
const FIRST_POWER: i32 = -348;
/// Difference between the decimal exponents of two of them.
const POWER_STEP: i32 = 8;
/// The 64 leading bits of powers of ten.
#[rustfmt::skip]
const POWERS: [u64; 87] = [
    0xfa8fd5a0081c0288, 0xbaaee17fa23ebf76, 0x8b16fb203055ac76, 0xcf42894a5dce35ea, 0x9a6bb0aa55653b2d,
    0xe61acf033d1a45df, 0xab70fe17c79ac6ca, 0xff77b1fcbebcdc4f, 0xbe5691ef416bd60c, 0x8dd01fad907ffc3c,
    0xd3515c2831559a83, 0x9d71ac8fada6c9b5, 0xea9c227723ee8bcb, 0xaecc49914078536d, 0x823c12795db6ce57,
    0xc21094364dfb5637, 0x9096ea6f3848984f, 0xd77485cb25823ac7, 0xa086cfcd97bf97f4, 0xef340a98172aace5,
    0xb23867fb2a35b28e, 0x84c8d4dfd2c63f3b, 0xc5dd44271ad3cdba, 0x936b9fcebb25c996, 0xdbac6c247d62a584,
    0xa3ab66580d5fdaf6, 0xf3e2f893dec3f126, 0xb5b5ada8aaff80b8, 0x87625f056c7c4a8b, 0xc9bcff6034c13053,
    0x964e858c91ba2655, 0xdff9772470297ebd, 0xa6dfbd9fb8e5b88f, 0xf8a95fcf88747d94, 0xb94470938fa89bcf,
    0x8a08f0f8bf0f156b, 0xcdb02555653131b6, 0x993fe2c6d07b7fac, 0xe45c10c42a2b3b06, 0xaa242499697392d3,
    0xfd87b5f28300ca0e, 0xbce5086492111aeb, 0x8cbccc096f5088cc, 0xd1b71758e219652c, 0x9c40000000000000,
    0xe8d4a51000000000, 0xad78ebc5ac620000, 0x813f3978f8940984, 0xc097ce7bc90715b3, 0x8f7e32ce7bea5c70,
    0xd5d238a4abe98068, 0x9f4f2726179a2245, 0xed63a231d4c4fb27, 0xb0de65388cc8ada8, 0x83c7088e1aab65db,
    0xc45d1df942711d9a, 0x924d692ca61be758, 0xda01ee641a708dea, 0xa26da3999aef774a, 0xf209787bb47d6b85,
    0xb454e4a179dd1877, 0x865b86925b9bc5c2, 0xc83553c5c8965d3d, 0x952ab45cfa97a0b3, 0xde469fbd99a05fe3,
    0xa59bc234db398c25, 0xf6c69a72a3989f5c, 0xb7dcbf5354e9bece, 0x88fcf317f22241e2, 0xcc20ce9bd35c78a5,
    0x98165af37b2153df, 0xe2a0b5dc971f303a, 0xa8d9d1535ce3b396, 0xfb9b7cd9a4a7443c, 0xbb764c4ca7a44410,
    0x8bab8eefb6409c1a, 0xd01fef10a657842c, 0x9b10a4e5e9913129, 0xe7109bfba19c0c9d, 0xac2820d9623bf429,
    0x80444b5e7aa7cf85, 0xbf21e44003acdd2d, 0x8e679c2f5e44ff8f, 0xd433179d9c8cb841, 0x9e19db92b4e31ba9,
    0xeb96bf6ebadf77d9, 0xaf87023b9bf0ee6b,
];
/// Binary exponents of a scaled number for which its integer part has at most 32 bits, and its fraction at most 60.
const SCALED_EXPONENTS: std::ops::RangeInclusive<i32> = -60..=-32;

/// A number with the value `digits × 10^exponent`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Digits {
    pub(super) digits: u64,
    pub(super) exponent: i32,
}

/// The interval of the numbers that are parsed as the same floating-point number, with a common binary exponent.
struct Interval {
    lower: u64,
    exact: u64,
    upper: u64,
    exponent: i32,
}

impl Interval {
    fn around(number: f64) -> Self {
        let bits = number.to_bits();
        let fraction = bits & ((1 << 52) - 1);
        let (significand, exponent) = match (bits >> 52) as i32 {
            0 => (fraction, -1074),
            biased => (fraction | 1 << 52, biased - 1075),
        };
        let shift = significand.leading_zeros();
        let exact = significand << shift;
        let half_step = 1 << (shift - 1);
        // Below a power of two, the numbers are twice as dense.
        let lower = exact - if fraction == 0 { half_step / 2 } else { half_step };
        Self { lower, exact, upper: exact + half_step, exponent: exponent - shift as i32 }
    }

    /// Multiplies by a power of ten, so that the exponent is in [`SCALED_EXPONENTS`]. Also returns the decimal exponent of that power.
    fn scaled(&self) -> (Self, i32) {
        let estimate = (-f64::from(self.exponent + POWERS.len() as i32) * std::f64::consts::LOG10_2) as i32;
        let mut index = (estimate - FIRST_POWER) / POWER_STEP;
        loop {
            let power = FIRST_POWER + index * POWER_STEP;
            let exponent = self.exponent + ((power * 217_706) >> 16) + 1; // 217,706 / 2^16 is log2(10)
            if SCALED_EXPONENTS.contains(&exponent) {
                let factor = u128::from(POWERS[index as usize]);
                let times = |number: u64| ((u128::from(number) * factor + (1 << 63)) >> 64) as u64;
                // The interval is narrowed by the error of the rounding.
                let scaled = Self {
                    lower: times(self.lower) + 1,
                    exact: times(self.exact),
                    upper: times(self.upper) - 1,
                    exponent,
                };
                return (scaled, power);
            }
            index += if exponent < *SCALED_EXPONENTS.start() { 1 } else { -1 };
        }
    }
}

/// Returns the digits of a finite number that is greater than 0.
pub(super) fn digits_of(number: f64) -> Digits {
    let (interval, power) = Interval::around(number).scaled();
    // Takes the digits of the upper bound until the rest is within the interval. `unit` is the value of the next digit.
    let one = 1_u128 << -interval.exponent;
    let mut unit = one * 1_000_000_000;
    let mut rest = u128::from(interval.upper);
    let mut width = u128::from(interval.upper - interval.lower);
    let mut above_exact = u128::from(interval.upper - interval.exact);
    let mut digits = 0;
    let mut place = 9;
    loop {
        digits = digits * 10 + (rest / unit) as u64;
        rest %= unit;
        if rest < width || (rest == width && place >= 0) {
            break;
        }
        if place > 0 {
            unit /= 10;
        } else {
            rest *= 10;
            width *= 10;
            above_exact *= 10;
        }
        place -= 1;
    }
    // Lowers the last digit while that comes closer to the number.
    while rest < above_exact
        && width - rest >= unit
        && (rest + unit < above_exact || above_exact - rest > rest + unit - above_exact)
    {
        digits -= 1;
        rest += unit;
    }
    Digits { digits, exponent: place - power }
}
