//! The arithmetic of `INCRBYFLOAT`: C's `long double` on x86, in software.
//!
//! Redis adds in this format, which has 64 bits of mantissa, and prints 17 decimals without trailing zeros. For 0.1 +
//! 0.2 it replies 0.3, where an `f64` would give 0.30000000000000004. To reply the same on every machine, this module
//! parses, adds and prints the format itself. It rounds to the nearest number and ties to even, as the hardware does.

use std::fmt;

use num_bigint::BigUint;

/// Redis refuses longer numbers.
const MAX_TEXT: usize = 5 * 1024;
/// Decimals that are printed, and ten to that power.
const DECIMALS: usize = 17;
const SCALE: u128 = 100_000_000_000_000_000;
/// Highest exponent of the mantissa's lowest bit: the format's 16,383 minus 63.
const MAX_EXPONENT: i64 = 16_320;
/// Exponent of half the smallest positive number, 2^-16,445. Numbers up to that half are rounded to zero.
const HALF_OF_MIN_POSITIVE: i64 = -16_446 - 63;

/// A number of this format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LongDouble {
    /// ± `mantissa` × 2^`exponent`; the highest bit is set unless the number is zero.
    Finite { negative: bool, mantissa: u64, exponent: i64 },
    /// Too large for the format, or given as `inf`.
    Infinite { negative: bool },
}

impl LongDouble {
    /// Parses decimal, scientific and hexadecimal notation and `inf`, as `strtold` does. None if the text isn't a
    /// number or the format can't hold it.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        if text.is_empty() || text.len() >= MAX_TEXT {
            return None;
        }
        let (negative, text) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            _ => (false, text),
        };
        if text.eq_ignore_ascii_case(b"inf") || text.eq_ignore_ascii_case(b"infinity") {
            return Some(Self::Infinite { negative });
        }
        let hexadecimal = text.len() > 2 && text[..2].eq_ignore_ascii_case(b"0x");
        let (radix, text) = if hexadecimal { (16, &text[2..]) } else { (10, text) };
        let parsed = Parsed::parse(text, radix)?;
        let zero = parsed.digits == BigUint::ZERO;
        let number = if radix == 16 {
            round(parsed.digits, 4 * parsed.point + parsed.exponent, false, negative)
        } else {
            parsed.decimal(negative)
        };
        match number {
            Self::Finite { mantissa: 0, .. } if !zero => None,
            Self::Infinite { .. } => None,
            Self::Finite { .. } => Some(number),
        }
    }

    /// The rounded sum, or none if it isn't finite.
    pub(crate) fn add(self, other: Self) -> Option<Self> {
        let (large, small) = if self.magnitude() >= other.magnitude() { (self, other) } else { (other, self) };
        let Self::Finite { negative, mantissa, exponent } = large else { return None };
        let Self::Finite { negative: small_negative, mantissa: small_mantissa, exponent: small_exponent } = small
        else {
            return None;
        };
        if small_mantissa == 0 {
            return Some(large);
        }
        // 63 more bits than the format has. Bits that are lost below them only decide which way to round.
        let high = u128::from(mantissa) << 63;
        let shift = u32::try_from(exponent - small_exponent).unwrap_or(u32::MAX);
        let exact = u128::from(small_mantissa) << 63;
        let low = exact.checked_shr(shift).unwrap_or(0);
        let lost = low.checked_shl(shift).is_none_or(|back| back != exact);
        let sum = if negative == small_negative { high + low } else { high - low - u128::from(lost) };
        match round(sum.into(), exponent - 63, lost, negative) {
            Self::Infinite { .. } => None,
            number @ Self::Finite { .. } => Some(number),
        }
    }

    /// Orders numbers by absolute value.
    fn magnitude(self) -> (bool, i64, u64) {
        match self {
            Self::Finite { mantissa, exponent, .. } => (mantissa != 0, exponent, mantissa),
            Self::Infinite { .. } => (true, i64::MAX, 0),
        }
    }
}

impl fmt::Display for LongDouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (negative, mantissa, exponent) = match *self {
            Self::Infinite { negative } => return f.write_str(if negative { "-inf" } else { "inf" }),
            Self::Finite { negative, mantissa, exponent } => (negative, mantissa, exponent),
        };
        let text = if exponent >= 0 {
            (BigUint::from(mantissa) << exponent).to_string()
        } else {
            fraction(mantissa, -exponent)
        };
        let sign = if negative && text != "0" { "-" } else { "" };
        write!(f, "{sign}{text}")
    }
}

/// `mantissa` / 2^`shift` with 17 decimals, ties to even, without trailing zeros.
fn fraction(mantissa: u64, shift: i64) -> String {
    let scaled = u128::from(mantissa) * SCALE;
    // `scaled` is below 2^122, so a larger shift leaves less than a half.
    let rounded = if shift > 122 {
        0
    } else {
        let whole = scaled >> shift;
        let rest = scaled & ((1 << shift) - 1);
        let half = 1_u128 << (shift - 1);
        whole + u128::from(rest > half || (rest == half && whole & 1 == 1))
    };
    let text = format!("{}.{:0DECIMALS$}", rounded / SCALE, rounded % SCALE);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Rounds `digits` × 2^`exponent` to the format. `more` says that the exact number is slightly larger.
fn round(mut digits: BigUint, mut exponent: i64, more: bool, negative: bool) -> LongDouble {
    let mut sticky = more;
    let surplus = digits.bits() as i64 - 66;
    if surplus > 0 {
        sticky |= digits.trailing_zeros() < Some(surplus as u64);
        digits >>= surplus;
        exponent += surplus;
    }
    // Now there are at most 66 bits: two more than the format has, and `sticky` for all that were below.
    let mut value = u128::try_from(digits).unwrap_or_default();
    if value == 0 {
        return LongDouble::Finite { negative, mantissa: 0, exponent: 0 };
    }
    let shift = 66 - (128 - i64::from(value.leading_zeros()));
    value <<= shift;
    exponent -= shift;
    let kept = value >> 2;
    let rest = value & 3;
    let up = rest == 3 || (rest == 2 && (sticky || kept & 1 == 1));
    let mut mantissa = kept + u128::from(up);
    exponent += 2;
    if mantissa >> 64 == 1 {
        mantissa >>= 1;
        exponent += 1;
    }
    if exponent > MAX_EXPONENT {
        return LongDouble::Infinite { negative };
    }
    if (exponent, mantissa) <= (HALF_OF_MIN_POSITIVE, 1 << 63) {
        return LongDouble::Finite { negative, mantissa: 0, exponent: 0 };
    }
    LongDouble::Finite { negative, mantissa: mantissa as u64, exponent }
}

/// A parsed number before it is rounded: `digits` × 10^(`point` + `exponent`), or powers of two in hexadecimal
/// notation.
struct Parsed {
    digits: BigUint,
    /// Minus the number of digits behind the point.
    point: i64,
    exponent: i64,
}

impl Parsed {
    fn parse(text: &[u8], radix: u32) -> Option<Self> {
        let mut digits = BigUint::ZERO;
        let mut point = 0;
        let mut seen = false;
        let mut after_point = false;
        let mut rest = text;
        while let [byte, after @ ..] = rest {
            match char::from(*byte).to_digit(radix) {
                Some(digit) => {
                    digits = digits * radix + digit;
                    seen = true;
                    point -= i64::from(after_point);
                }
                None if *byte == b'.' && !after_point => after_point = true,
                None => break,
            }
            rest = after;
        }
        let marker = if radix == 16 { b'p' } else { b'e' };
        let exponent = match rest {
            _ if !seen => return None,
            [] => 0,
            [mark, number @ ..] if mark.to_ascii_lowercase() == marker => exponent(number)?,
            _ => return None,
        };
        Some(Self { digits, point, exponent })
    }

    fn decimal(self, negative: bool) -> LongDouble {
        let power = self.point + self.exponent;
        let below_ten_to = self.digits.bits() as i64 / 3 + 1 + power;
        if self.digits == BigUint::ZERO || below_ten_to < -4_960 {
            return LongDouble::Finite { negative, mantissa: 0, exponent: 0 };
        }
        if power > 5_000 {
            return LongDouble::Infinite { negative };
        }
        let scale = BigUint::from(10_u8).pow(power.unsigned_abs() as u32);
        if power >= 0 {
            return round(self.digits * scale, 0, false, negative);
        }
        // Shifted far enough that the quotient has more bits than the format.
        let shift = 70 - 4 * power;
        let shifted = self.digits << shift;
        round(&shifted / &scale, -shift, shifted % scale != BigUint::ZERO, negative)
    }
}

fn exponent(text: &[u8]) -> Option<i64> {
    let (sign, digits) = match text {
        [b'-', rest @ ..] => (-1, rest),
        [b'+', rest @ ..] => (1, rest),
        _ => (1, text),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    // Beyond the format's range the exact exponent doesn't matter.
    Some(sign * digits.iter().fold(0, |n: i64, digit| (n * 10 + i64::from(digit - b'0')).min(1_000_000)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(a: &str, b: &str) -> Option<String> {
        let number = |text: &str| LongDouble::parse(text.as_bytes());
        Some(number(a)?.add(number(b)?)?.to_string())
    }

    /// The expected texts are what Redis 7.0.15 answered on x86-64.
    #[test]
    fn sums_are_those_of_redis() {
        let table = [
            ("0.1", "0.2", "0.3"),
            ("1000000", "0.1", "1000000.10000000000002274"),
            ("10.5", "0.1", "10.6"),
            ("5.6", "3.0e2", "305.60000000000000001"),
            ("123456789.123", "0.001", "123456789.12399999999615829"),
            ("0", "1e-20", "0"),
            ("0", "-1e-20", "0"),
            ("0", "0x10", "16"),
            ("0", "0x1.8p1", "3"),
            ("1", "-1", "0"),
            ("-0.5", "0.25", "-0.25"),
            ("3", ".5", "3.5"),
            ("3", "5.", "8"),
            ("+1", "1E2", "101"),
            ("9223372036854775807", "1", "9223372036854775808"),
            ("18446744073709551615", "1", "18446744073709551616"),
            ("36893488147419103232", "1", "36893488147419103232"),
        ];
        for (a, b, expected) in table {
            assert_eq!(sum(a, b).as_deref(), Some(expected), "{a} + {b}");
        }
        let large = sum("1e300", "1").unwrap();
        assert!(large.len() == 301 && large.starts_with("1000000000000000000008997324079559193870523944273290"));
        assert!(large.ends_with("089424915104006144"));
    }

    #[test]
    fn texts_that_are_no_number_and_sums_that_are_too_large() {
        let table =
            ["", " 1", "1 ", "nan", "1e", "e1", ".", "-", "0x", "1.2.3", "12a", "1e5000", "1e-5000", "1e-999999999999"];
        for text in table {
            assert_eq!(LongDouble::parse(text.as_bytes()), None, "{text:?}");
        }
        assert_eq!(LongDouble::parse(b"-inf"), Some(LongDouble::Infinite { negative: true }));
        assert_eq!(sum("1", "inf"), None);
        assert_eq!(sum("1.1e4932", "1.1e4932"), None);
        assert!(LongDouble::parse(b"1.1e4932").is_some());
        assert!(LongDouble::parse(&[b'9'; 6000]).is_none());
    }
}
