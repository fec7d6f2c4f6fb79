//! Reads the replies to INFO and CLUSTER INFO.

use std::str::FromStr;

/// Lines of the form `name:value`. Other lines are skipped, so a whole frame serves as well as its text.
#[derive(Clone, Copy, Debug)]
pub struct Info<'a>(&'a [u8]);

impl<'a> Info<'a> {
    /// Reads `text` when it is asked, and allocates nothing.
    pub fn new(text: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self(text.as_ref())
    }

    /// All names with their values.
    pub fn fields(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.split(|byte| *byte == b'\n').filter_map(|line| str::from_utf8(line).ok()?.trim_end().split_once(':'))
    }

    /// The value of the field `name`.
    pub fn get(self, name: &str) -> Option<&'a str> {
        self.fields().find_map(|(other, value)| (other == name).then_some(value))
    }

    /// The same as a number.
    pub fn number<T: FromStr>(self, name: &str) -> Option<T> {
        self.get(name)?.parse().ok()
    }

    /// Whether the field `name` has this `value`.
    pub fn has(self, name: &str, value: &str) -> bool {
        self.get(name) == Some(value)
    }

    /// The part `name` of a `value` such as `keys=5,expires=0`.
    pub fn part(value: &'a str, name: &str) -> Option<&'a str> {
        value.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))
    }

    /// The databases in the section `keyspace`, each with the number of its keys.
    pub fn databases(self) -> impl Iterator<Item = (u32, i64)> {
        self.fields().filter_map(|(name, value)| Some((name.strip_prefix("db")?.parse().ok()?, Self::part(value, "keys")?.parse().ok()?)))
    }

    /// The names of the modules. This leaves out Valkey 9.1's engine for Lua, which other servers have built in.
    pub fn modules(self) -> impl Iterator<Item = &'a str> {
        let modules = self.fields().filter(|(name, _)| *name == "module");
        modules.filter_map(|(_, value)| Self::part(value, "name")).filter(|name| *name != "lua")
    }
}

#[test]
fn fields_are_found_by_their_whole_names() {
    let info = Info::new(b"$99\r\n# Memory\r\nfile:\xff\r\nmaxmemory_policy:a:b\r\nmaxmemory:7\r\ndb3:keys=5,expires=0\r\n\r\n");
    assert_eq!((info.number("maxmemory"), info.get("maxmemory_policy"), info.get("max")), (Some(7), Some("a:b"), None));
    assert_eq!(Vec::from_iter(info.databases()), [(3, 5)]);
}
