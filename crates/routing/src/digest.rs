//! The short digest by which wefts compare layouts, rules and sets of nodes. Layouts store it, so it must not change.

/// 48 bits of SHA-1, which Lua's numbers hold.
pub fn digest(text: &str) -> u64 {
    sha1_smol::Sha1::from(text).digest().bytes()[..6].iter().fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}
