//! Declares a section of the file, with one row for each plain setting: a number or a switch that depends on no other.

use std::ops::{RangeFull, RangeInclusive};
use std::time::Duration;

use super::ConfigError;
use super::read::Reader;
use super::value::{Loose, Millis};

/// Declares the section's struct with its defaults, the struct that Serde fills, and how the plain settings are read and printed.
///
/// A row of `plain` is `field: type = default, from key in bounds`, with `usize as Size` for bytes. The module `read` computes
/// the `other_fields` from the other keys.
macro_rules! section {
    (
        $(#[$doc:meta])*
        pub struct $name:ident, from $raw:ident at $section:literal;
        $(other_fields { $($(#[$other_doc:meta])* $other:ident: $other_type:ty = $other_default:expr;)* })?
        $(keys_before { $($before:ident: $before_type:ty;)* })?
        plain { $($(#[$field_doc:meta])* $field:ident: $type:ty $(as $written:ty)? = $default:expr, from $key:ident in $bounds:expr;)* }
        $(keys_after { $($after:ident: $after_type:ty;)* })?
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)*
            $($($(#[$other_doc])* pub $other: $other_type,)*)?
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default,)* $($($other: $other_default,)*)? }
            }
        }

        #[derive(Debug, Default, Deserialize)]
        #[serde(deny_unknown_fields)]
        struct $raw {
            $($($before: Option<$before_type>,)*)?
            $($key: Option<Loose<section::written!($type $(, $written)?)>>,)*
            $($($after: Option<$after_type>,)*)?
        }

        impl $name {
            /// The defaults, with the plain settings of `raw`.
            fn read_plain(reader: &read::Reader<'_>, raw: &$raw) -> Result<Self, ConfigError> {
                let mut this = Self::default();
                $(if let Some(Loose(value)) = raw.$key {
                    let key = concat!($section, ".", stringify!($key));
                    this.$field = section::Plain::read(reader, key, value.into(), $bounds, this.$field)?;
                })*
                Ok(this)
            }

            fn write_plain(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                $(writeln!(f, "  {}: {}", stringify!($key), section::Plain::written(self.$field))?;)*
                Ok(())
            }
        }
    };
}

/// The type of a plain setting in the file: the one that its row names, or else the usual one.
macro_rules! written {
    ($type:ty) => {
        <$type as section::Plain>::Written
    };
    ($type:ty, $written:ty) => {
        $written
    };
}

pub(super) use {section, written};

/// The type of a plain setting.
pub(super) trait Plain: Copy {
    /// Its type in the file.
    type Written;
    type Bounds;

    fn read(reader: &Reader<'_>, key: &str, value: Self::Written, bounds: Self::Bounds, default: Self) -> Result<Self, ConfigError>;

    fn written(self) -> Self::Written;
}

impl Plain for bool {
    type Written = bool;
    type Bounds = RangeFull;

    fn read(_: &Reader<'_>, _: &str, value: bool, _: RangeFull, _: Self) -> Result<Self, ConfigError> {
        Ok(value)
    }

    fn written(self) -> bool {
        self
    }
}

/// The default is valid even outside the bounds.
impl Plain for usize {
    type Written = u64;
    type Bounds = RangeInclusive<usize>;

    fn read(reader: &Reader<'_>, key: &str, value: u64, bounds: Self::Bounds, default: Self) -> Result<Self, ConfigError> {
        if value == default.written() { Ok(default) } else { reader.size(key, Some(Loose(value)), bounds, default) }
    }

    fn written(self) -> u64 {
        self as u64
    }
}

impl Plain for Duration {
    type Written = Millis;
    type Bounds = RangeInclusive<usize>;

    fn read(reader: &Reader<'_>, key: &str, value: Millis, bounds: Self::Bounds, default: Self) -> Result<Self, ConfigError> {
        reader.millis(key, Some(Loose(value)), bounds, default)
    }

    fn written(self) -> Millis {
        Millis(self.as_millis() as u64)
    }
}

/// 0 means never.
impl Plain for Option<Duration> {
    type Written = Millis;
    type Bounds = RangeInclusive<usize>;

    fn read(reader: &Reader<'_>, key: &str, value: Millis, bounds: Self::Bounds, default: Self) -> Result<Self, ConfigError> {
        if value == Millis(0) { Ok(None) } else { Duration::read(reader, key, value, bounds, default.unwrap_or_default()).map(Some) }
    }

    fn written(self) -> Millis {
        self.unwrap_or_default().written()
    }
}
