//! Prints times as dates in UTC.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The Unix time `seconds` as `2027-01-31 12:00:00 UTC`. `None` after the year 9999.
pub fn date_time(seconds: u64) -> Option<String> {
    if seconds >= YEAR_10000 {
        return None;
    }
    let text = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string();
    Some(text.replace('T', " ").replace('Z', " UTC"))
}

/// The day of `time`, as 2027-01-31.
pub(crate) fn date(time: SystemTime) -> Option<String> {
    let text = date_time(time.duration_since(UNIX_EPOCH).ok()?.as_secs())?;
    text.split(' ').next().map(str::to_owned)
}

/// The first Unix time that RFC 3339 cannot express.
const YEAR_10000: u64 = 253_402_300_800;
