//! Recognises network addresses. Each is one ID, although colons and dots usually separate the words of a key.

use std::net::{Ipv4Addr, Ipv6Addr};

/// The length of the IP or MAC address with which `text` begins.
pub(super) fn len(text: &[u8]) -> Option<usize> {
    if let Some(inner) = text.strip_prefix(b"[") {
        let len = bare_len(inner)?;
        return (inner.get(len) == Some(&b']')).then_some(len + 2);
    }
    bare_len(text)
}

fn bare_len(text: &[u8]) -> Option<usize> {
    let run = text.iter().take(BYTES_MAX).take_while(|byte| byte.is_ascii_hexdigit() || matches!(byte, b':' | b'.')).count();
    let run = str::from_utf8(&text[..run]).ok().filter(|run| run.matches([':', '.']).count() >= 2)?;
    let mut word_ends = (1..=run.len()).rev().filter(|end| !text.get(*end).is_some_and(u8::is_ascii_alphanumeric));
    word_ends.find(|end| is_address(&run[..*end]))
}

fn is_address(text: &str) -> bool {
    text.parse::<Ipv4Addr>().is_ok() || is_ipv6(text) || is_mac(text)
}

/// Only the ranges that clients have count, because names such as `feed::12` and `2024::12` are valid addresses too.
fn is_ipv6(text: &str) -> bool {
    let Ok(address) = text.parse::<Ipv6Addr>() else { return false };
    let is_global = matches!(address.segments(), [0x2000..0x4000, 1..=0xffff, ..]);
    is_global || address.is_unique_local() || address.is_unicast_link_local() || address.to_ipv4_mapped().is_some() || address.is_loopback()
}

fn is_mac(text: &str) -> bool {
    text.split(':').map(str::len).eq([2; 6])
}

/// The length of the longest IPv6 address.
const BYTES_MAX: usize = 45;
