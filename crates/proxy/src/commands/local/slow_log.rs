//! SLOWLOG GET, LEN and RESET.

use weft_redis::resp::error_reply;

use super::{Call, LocalOutcome, integer};

/// `SLOWLOG GET [count]`
pub(super) fn entries(mut call: Call<'_>) -> LocalOutcome {
    let count = match call.request.argc() {
        2 => Some(COUNT),
        3 => integer(call.arg(2)).filter(|count| *count >= -1),
        _ => return call.error(error_reply::SLOWLOG_GET),
    };
    match count {
        // -1 means all of them.
        Some(count) => call.context.slow_log.write(&mut call.reply(), usize::try_from(count).unwrap_or(usize::MAX)),
        None => return call.error(error_reply::SLOWLOG_COUNT),
    }
    LocalOutcome::Replied
}

/// `SLOWLOG LEN`
pub(super) fn len(mut call: Call<'_>) -> LocalOutcome {
    let len = call.context.slow_log.len();
    call.reply().integer(len as i64);
    LocalOutcome::Replied
}

/// `SLOWLOG RESET`
pub(super) fn reset(mut call: Call<'_>) -> LocalOutcome {
    call.context.slow_log.reset();
    call.ok()
}

/// How many entries Redis returns if no number is given.
const COUNT: i64 = 10;
