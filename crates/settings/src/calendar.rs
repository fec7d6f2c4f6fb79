//! Converts between Unix time and dates in UTC.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The Unix time `seconds` as `2027-01-31 12:00:00 UTC`. `None` after the year 9999.
pub fn date_time(seconds: u64) -> Option<String> {
    if seconds / DAY >= days_to(10_000, 1)? {
        return None;
    }
    let date = date(UNIX_EPOCH + Duration::from_secs(seconds))?;
    Some(format!("{date} {:02}:{:02}:{:02} UTC", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60))
}

/// The days from 1970 to the first of `month`.
pub(crate) fn days_to(year: u64, month: u64) -> Option<u64> {
    let leap_days = |year: u64| year / 4 - year / 100 + year / 400;
    let is_leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    let before = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334].get(usize::try_from(month).ok()?.checked_sub(1)?)?;
    Some((year - 1970) * 365 + leap_days(year - 1) - leap_days(1969) + before + u64::from(is_leap && month > 2))
}

/// The day of `time`, as 2027-01-31.
pub(crate) fn date(time: SystemTime) -> Option<String> {
    let days = time.duration_since(UNIX_EPOCH).ok()?.as_secs() / DAY;
    let year = (1970..).take_while(|year| days_to(*year, 1).is_some_and(|first| first <= days)).last()?;
    let month = (1..=12).take_while(|month| days_to(year, *month).is_some_and(|first| first <= days)).last()?;
    Some(format!("{year}-{month:02}-{:02}", days - days_to(year, month)? + 1))
}

pub(crate) const DAY: u64 = 24 * 60 * 60;
