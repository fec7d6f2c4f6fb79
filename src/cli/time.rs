//! The value of an option that is a time: a number of the unit in the option's name, or a duration such as `5s`.

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::builder::{StringValueParser, TypedValueParser};
use weft_settings::units;

pub(super) fn millis(bounds: RangeInclusive<u64>) -> impl TypedValueParser<Value = u64> {
    count_of(units::MILLISECOND, "milliseconds", bounds)
}

pub(super) fn seconds(bounds: RangeInclusive<u64>) -> impl TypedValueParser<Value = u64> {
    count_of(Duration::from_secs(1), "seconds", bounds)
}

#[cfg(feature = "outbox")]
pub(super) fn hours(bounds: RangeInclusive<u64>) -> impl TypedValueParser<Value = u64> {
    count_of(Duration::from_hours(1), "hours", bounds)
}

fn count_of(unit: Duration, name: &'static str, bounds: RangeInclusive<u64>) -> impl TypedValueParser<Value = u64> {
    StringValueParser::new().try_map(move |text| match text.parse().ok().or_else(|| units::duration_in(unit, &text)) {
        Some(count) if bounds.contains(&count) => Ok(count),
        Some(count) => Err(format!("{count} {name} is not between {} and {}", bounds.start(), bounds.end())),
        None => Err(format!("not a whole number of {name}; write a number, or a duration such as 5s or 2h")),
    })
}
