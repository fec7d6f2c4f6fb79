//! Keyspace notifications: on which channels servers send them, and for which key.
//!
//! Each server sends notifications about its own keys, on channels that no client publishes on. Their names begin with `__keyspace@`,
//! `__keyevent@` or a similar prefix for the fields of a hash.

/// Whether `channel` is one of keyspace notifications.
pub(super) fn is_channel(channel: &[u8]) -> bool {
    PREFIXES.iter().any(|prefix| channel.starts_with(prefix))
}

/// Whether `pattern` may match such a channel, judged by the text before its first wildcard.
pub(super) fn may_match(pattern: &[u8]) -> bool {
    let wildcard = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    let literal = &pattern[..wildcard.unwrap_or(pattern.len())];
    is_channel(literal) || (wildcard.is_some() && PREFIXES.iter().any(|prefix| prefix.starts_with(literal)))
}

/// The key that the notification `text` on `channel` is about.
pub(super) fn key<'a>(channel: &'a [u8], text: &'a [u8]) -> Option<&'a [u8]> {
    let end = memchr::memmem::find(channel, b"__:")?;
    let rest = &channel[end + 3..];
    Some(match channel.split(|byte| *byte == b'@').next() {
        Some(b"__keyevent") => text,
        // The key's length precedes it.
        Some(b"__subkeyevent") => behind(text, b':'),
        // The event's name precedes it.
        Some(b"__subkeyspaceevent") => behind(rest, b'|'),
        _ => rest,
    })
}

/// What follows the first `mark`.
fn behind(text: &[u8], mark: u8) -> &[u8] {
    memchr::memchr(mark, text).map_or(b"", |at| &text[at + 1..])
}

const PREFIXES: [&[u8]; 2] = [b"__key", b"__subkey"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_that_notifications_may_match_are_told_from_others() {
        for pattern in ["*", "_*", "__key*", "__keyspace@0__:*", "__keyevent@0__:set", "?_key", "[_]x", "\\__key*", "__k*", "__sub*"] {
            assert!(may_match(pattern.as_bytes()), "{pattern}");
        }
        for pattern in ["news.*", "__kex*", "__", "", "_news*", "__suv*"] {
            assert!(!may_match(pattern.as_bytes()), "{pattern}");
        }
    }

    #[test]
    fn the_key_of_each_kind_of_notification_is_found() {
        for (channel, text) in [
            ("__keyspace@0__:{}", "set"),
            ("__keyevent@12__:set", "{}"),
            ("__subkeyspace@0__:{}", "hset|1:f"),
            ("__subkeyevent@0__:hset", "10:{}|1:f"),
            ("__subkeyspaceitem@0__:{}\nf", "hset"),
            ("__subkeyspaceevent@0__:hset|{}", "1:f"),
        ] {
            let is_internal = |key| {
                super::key(channel.replace("{}", key).as_bytes(), text.replace("{}", key).as_bytes())
                    .is_some_and(weft_routing::route::is_internal)
            };
            assert!(is_internal("__weft:t:1"), "{channel}");
            assert!(!is_internal("my__weft:key"), "{channel}");
        }
    }
}
