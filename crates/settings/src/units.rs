//! Durations and sizes as people write them, such as `5s` and `64mb`.

use std::time::Duration;

/// The duration in `text` as a number of `unit`s. `None` if it has no unit of its own, or is no whole number of these.
pub fn duration_in(unit: Duration, text: &str) -> Option<u64> {
    // In lower case, M is a minute and not a month.
    let nanos = humantime::parse_duration(&text.to_ascii_lowercase()).ok()?.as_nanos();
    if !nanos.is_multiple_of(unit.as_nanos()) {
        return None;
    }
    u64::try_from(nanos / unit.as_nanos()).ok()
}

/// The bytes in `text`. As for Redis, a kb is 1024 of them. `None` if it has no unit.
pub fn bytes(text: &str) -> Option<u64> {
    if !text.ends_with(|letter: char| letter.is_ascii_alphabetic()) {
        return None;
    }
    parse_size::Config::new().with_binary().parse_size(text).ok()
}

/// The unit of the settings whose names have `_ms`.
pub const MILLISECOND: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_a_whole_number_of_units() {
        for (text, millis) in [("5s", 5000), ("250ms", 250), ("1.5s", 1500), ("2M", 120_000), ("1m 30s", 90_000), ("1h", 3_600_000)] {
            assert_eq!(duration_in(MILLISECOND, text), Some(millis), "{text}");
        }
        for wrong in ["", "010", "1.5", "-1s", "500us", "5mb", "500000000000y"] {
            assert_eq!(duration_in(MILLISECOND, wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_size_has_powers_of_1024() {
        for (text, size) in [("64mb", 64 << 20), ("64 MiB", 64 << 20), ("64Mi", 64 << 20), ("1.5kb", 1536), ("4G", 4 << 30), ("7b", 7)] {
            assert_eq!(bytes(text), Some(size), "{text}");
        }
        for wrong in ["", "010", "1.5", "-1mb", "mb", "5s", "99999999999tb"] {
            assert_eq!(bytes(wrong), None, "{wrong}");
        }
    }
}
