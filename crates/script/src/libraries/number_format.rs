//! Numbers as C's `printf` writes them.

/// `number` as `%.{precision}g` writes it with glibc, except that a NaN is `nan` whatever its sign: processors
/// disagree about the sign.
pub(crate) fn format_g(number: f64, precision: usize) -> String {
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number.is_infinite() {
        return if number < 0.0 { "-inf" } else { "inf" }.to_owned();
    }
    let precision = precision.max(1);
    let whole = number as i64;
    // The bits tell 0 from -0.
    if (whole as f64).to_bits() == number.to_bits()
        && whole.unsigned_abs().max(1).ilog10() < precision.min(18) as u32
    {
        return whole.to_string();
    }
    // Rounding can carry into the exponent, so the exponent is read from the rounded text.
    let scientific = format!("{:.*e}", precision - 1, number.abs());
    let (mantissa, exponent) = scientific.split_once('e').expect("`{:e}` writes an exponent");
    let exponent: i32 = exponent.parse().expect("an exponent is an integer");
    let digits = mantissa.replace('.', "");
    let digits = digits.trim_end_matches('0');
    let sign = if number.is_sign_negative() { "-" } else { "" };
    let distance = exponent.unsigned_abs() as usize;
    if exponent < -4 || (exponent >= 0 && distance >= precision) {
        let mantissa = mantissa.trim_end_matches('0').trim_end_matches('.');
        format!("{sign}{mantissa}e{exponent:+03}")
    } else if exponent < 0 {
        format!("{sign}0.{}{digits}", "0".repeat(distance - 1))
    } else if digits.len() <= distance + 1 {
        format!("{sign}{digits}{}", "0".repeat(distance + 1 - digits.len()))
    } else {
        let (whole, fraction) = digits.split_at(distance + 1);
        format!("{sign}{whole}.{fraction}")
    }
}
