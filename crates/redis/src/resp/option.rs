//! How a server reads the options of a command.
//!
//! It compares them as C strings, so `STORE\0x` is the option STORE. weft must read them in the same way. Otherwise it would miss a key
//! that an option names, and with it that key's rights and locks.

/// The part of `word` before its first zero byte.
pub fn c_string(word: &[u8]) -> &[u8] {
    &word[..memchr::memchr(0, word).unwrap_or(word.len())]
}

/// Whether a server takes `word` for the option `name`.
#[inline]
pub fn is_option(word: &[u8], name: impl AsRef<[u8]>) -> bool {
    let name = name.as_ref();
    let Some((start, rest)) = word.split_at_checked(name.len()) else { return false };
    rest.first().is_none_or(|next| *next == 0) && start.eq_ignore_ascii_case(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_ends_at_a_zero_byte() {
        for word in [&b"get"[..], b"GET", b"GeT\0", b"get\0more"] {
            assert!(is_option(word, "GET") && c_string(word).eq_ignore_ascii_case(b"get"));
        }
        for word in [&b""[..], b"ge", b"gets", b"ge\0", b"\0get"] {
            assert!(!is_option(word, "GET"));
        }
    }
}
