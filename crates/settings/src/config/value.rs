//! Values as people and templates write them: a number or a switch in quotes, a word in capitals, a variable of the environment.

use std::fmt::{self, Formatter};
use std::marker::PhantomData;
use std::ops::Deref;

use serde::Deserialize;
use serde::de::{self, Deserializer, IntoDeserializer, Visitor};

use super::expansion::expand;
use crate::units;

/// A number, a switch or a word, with or without quotes and in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Loose<T>(pub(super) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Loose<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Written(PhantomData)).map(Loose)
    }
}

/// Gives a value to `T` as what it says. An error about it is then `T`'s own.
struct Written<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for Written<T> {
    type Value = T;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a single value")
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<T, E> {
        T::deserialize(number.into_deserializer())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        T::deserialize(number.into_deserializer())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<T, E> {
        T::deserialize(number.into_deserializer())
    }

    fn visit_bool<E: de::Error>(self, switch: bool) -> Result<T, E> {
        T::deserialize(switch.into_deserializer())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        let word = expand(text).map_err(E::custom)?.value.trim_matches(' ').to_ascii_lowercase();
        // 010 is ten to one reader of YAML and eight to another.
        let number = word.parse::<u64>().ok().filter(|number| number.to_string() == word);
        match (number, word.as_str()) {
            (Some(number), _) => self.visit_u64(number),
            (None, "true" | "yes") => self.visit_bool(true),
            (None, "false" | "no") => self.visit_bool(false),
            (None, word) => T::deserialize(word.into_deserializer()),
        }
    }
}

/// A number of milliseconds, or a duration with its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Millis(pub(super) u64);

impl<'de> Deserialize<'de> for Millis {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let parse = |text: &str| units::duration_in(units::MILLISECOND, text);
        deserializer.deserialize_any(Quantity { expected: "a whole number of milliseconds or a duration such as 5s", parse }).map(Self)
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A number of bytes, or a size with its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Size(u64);

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Quantity { expected: "a whole number of bytes or a size such as 64mb", parse: units::bytes }).map(Self)
    }
}

impl From<Size> for u64 {
    fn from(Size(bytes): Size) -> Self {
        bytes
    }
}

/// Takes a number as it is, and a text by `parse`.
struct Quantity {
    expected: &'static str,
    parse: fn(&str) -> Option<u64>,
}

impl Visitor<'_> for Quantity {
    type Value = u64;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<u64, E> {
        (self.parse)(text).ok_or_else(|| E::invalid_value(de::Unexpected::Other("another text"), &self))
    }
}

/// A number, or `None` for the word `auto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CountOrAuto(pub(super) Option<u64>);

impl<'de> Deserialize<'de> for CountOrAuto {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;
        impl Visitor<'_> for Either {
            type Value = CountOrAuto;

            fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
                f.write_str("`auto` or a number")
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<CountOrAuto, E> {
                Ok(CountOrAuto(Some(number)))
            }

            fn visit_str<E: de::Error>(self, word: &str) -> Result<CountOrAuto, E> {
                if word == "auto" { Ok(CountOrAuto(None)) } else { Err(E::invalid_value(de::Unexpected::Str(word), &self)) }
            }
        }
        deserializer.deserialize_any(Either)
    }
}

/// A text, or the variable that it names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Text(pub(super) String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Expanded;
        impl Visitor<'_> for Expanded {
            type Value = Text;

            fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Text, E> {
                expand(text).map(|expanded| Text(expanded.value)).map_err(E::custom)
            }
        }
        deserializer.deserialize_str(Expanded)
    }
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}
