//! Parsers for the values of flags and `--set`. A value that is out of range is rejected with its limit, and is never
//! clamped or dropped.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};
use remuda_daemon::address::{missing_brackets, with_bracket_hint};
use remuda_daemon::files;
use remuda_wire::convert::limits::DURATION_DAYS_MAX;

/// Parses a duration such as `2m 30s`, up to the maximum that the protocol supports.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    if text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M") {
        return Err("has the ambiguous unit M: write `m` for minutes, or `months`".to_owned());
    }

    let days = DURATION_DAYS_MAX.unsigned_abs() - 1;
    let read = humantime::parse_duration(text).map_err(|error| match error {
        humantime::DurationError::NumberOverflow => format!("must be from 1ns to {days} days"),
        humantime::DurationError::UnknownUnit { unit, value, .. } if unit.is_empty() => {
            format!("needs a unit, such as {value}s")
        }
        error => format!("must be a duration such as 4s or \"2m 30s\": {error}"),
    })?;
    if read <= Duration::from_secs(days * 86_400) { Ok(read) } else { Err(format!("must be at most {days} days")) }
}

/// Parses a job's timeout, within the range that agents accept.
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    let range = Duration::from_millis(1)..=Duration::from_secs(365 * 86_400);
    if range.contains(&timeout) { Ok(timeout) } else { Err("must be from 1ms to 365 days".to_owned()) }
}

/// Parses a byte count with a unit. `40GiB` and `40Gi` use powers of 1024, while `40GB` and `40G` use powers of 1000.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    // `bytesize` saturates to `u64::MAX` on overflow.
    let read = text.trim().parse::<bytesize::ByteSize>().ok().map(|size| size.0).filter(|bytes| *bytes < u64::MAX);
    read.ok_or_else(|| format!("must be a size below 16 EiB, such as \"40GiB\" or \"500MB\", not {text:?}"))
}

/// Returns a parser for an integer from `min` to `max`, inclusive.
pub(crate) fn integer_parser<T: TryFrom<u64>>(
    min: u64,
    max: u64,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| {
        let number = text.parse().ok().filter(|number| (min..=max).contains(number));
        let fitting = number.and_then(|number| T::try_from(number).ok());
        fitting.ok_or_else(|| format!("must be a whole number from {min} to {max}"))
    }
}

/// Parses a 32-bit exit status. The shells of Windows print the status of a crash as a negative number.
pub(crate) fn parse_exit_status(text: &str) -> Result<u32, String> {
    let status = text.parse().or_else(|_| text.parse().map(i32::cast_unsigned));
    status.map_err(|_| format!("must be a whole number from {} to {}", i32::MIN, u32::MAX))
}

/// Parses an `ip:port` to listen on.
pub(crate) fn parse_socket_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| with_bracket_hint("must be an address of the form ip:port".to_owned(), text))
}

/// Parses a `host:port` endpoint, rejecting only an IPv6 address that lacks brackets. The cluster validates everything
/// else.
pub(crate) fn parse_endpoint(text: &str) -> Result<String, String> {
    missing_brackets(text).map_or_else(|| Ok(text.to_owned()), Err)
}

/// Returns a parser for a path that expands a leading `~`. Shells do not expand it in `--file=~/x`, and a variable may
/// not come from a shell at all.
pub(crate) fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| files::locate(&path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_malformed_and_too_long_durations() {
        assert_eq!(parse_duration("2m 30s"), Ok(Duration::from_secs(150)));
        for ambiguous in ["30M", "1h 5M", "5 M", "1M30s"] {
            assert!(parse_duration(ambiguous).is_err_and(|why| why.contains("ambiguous")), "{ambiguous}");
        }
        assert!(parse_duration("2months").is_ok());
        assert_eq!(parse_duration("0s"), Ok(Duration::ZERO));
        assert_eq!(parse_duration("3650days"), Ok(Duration::from_secs(3650 * 86_400)));
        for (long, limit) in
            [("3651days", "3650 days"), ("9999999999999999999s", "3650 days"), ("9999999999999999999999s", "3650 days")]
        {
            assert!(parse_duration(long).is_err_and(|why| why.contains(limit)), "{long}");
        }
        for bad in ["", "30", "-3s", "s"] {
            assert!(parse_duration(bad).is_err_and(|why| why.contains("such as")), "{bad:?}");
        }
    }

    #[test]
    fn parses_binary_and_decimal_size_units() {
        let sizes = ["40GiB", "40 Gi", "40GB", "1.5GiB", "40"].map(|text| parse_size(text).ok());
        assert_eq!(sizes, [40 << 30, 40 << 30, 40_000_000_000, 3 << 29, 40].map(Some));
        for bad in ["-1GiB", "99999999999TiB", "GiB", "", "40 gallons", "1,5GiB"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn numbers_have_limits() {
        assert_eq!(integer_parser::<u16>(1, 9)("9"), Ok(9));
        for bad in ["0", "10", "-1", "x", "1.5", "99999999999999999999"] {
            assert_eq!(integer_parser::<u16>(1, 9)(bad), Err("must be a whole number from 1 to 9".to_owned()), "{bad}");
        }
    }
}
