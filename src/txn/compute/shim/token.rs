//! How weft recognizes the errors with which its shim ends a script.

use bytes::Bytes;

use crate::resp::error_reply;

/// Marks the refusals of one call. If a script could forge a refusal, weft would run it again after it has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token(pub(super) u64);

/// The error with which the shim has ended a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The error as the client gets it.
    pub error: Bytes,
    /// What may help if the script runs again.
    pub remedy: Option<Remedy>,
}

/// What helps a script that was refused something to run again. Nothing of the refused run is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// With this key.
    Key(Bytes),
    /// On copies.
    Copies,
}

impl Token {
    /// A token that no script can guess.
    pub fn random() -> Self {
        Self(fastrand::u64(..))
    }

    /// Parses `error` as a refusal in a call with this token.
    pub fn refusal(self, error: &Bytes) -> Option<Refusal> {
        let mark = format!("-{}{:016x} ", error_reply::SCRIPT_REFUSED, self.0);
        let rest = error.strip_prefix(mark.as_bytes())?;
        let end = memchr::memchr(b' ', rest)?;
        let digits = std::str::from_utf8(&rest[..end]).ok()?;
        let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        let remedy = match digits {
            "*" => Some(Remedy::Copies),
            _ => (0..digits.len()).step_by(2).map(byte).collect::<Option<Vec<_>>>().map(|key| Remedy::Key(key.into())),
        };
        Some(Refusal { error: [b"-", &rest[end + 1..]].concat().into(), remedy })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_tells_the_key_in_front_of_the_error() {
        let read = |error: &'static str| Token(0xff).refusal(&Bytes::from(error));
        for (key, expected) in [
            ("6b2079", Some(Remedy::Key("k y".into()))),
            ("", Some(Remedy::Key("".into()))),
            ("*", Some(Remedy::Copies)),
            ("-", None),
            ("6b6", None),
        ] {
            let error = Bytes::from(format!("-WEFTREFUSED 00000000000000ff {key} CROSSSLOT a script cannot\r\n"));
            let expected = Refusal { error: "-CROSSSLOT a script cannot\r\n".into(), remedy: expected };
            assert_eq!(Token(0xff).refusal(&error), Some(expected));
            assert_eq!(Token(0xfe).refusal(&error), None);
        }
        for other in ["-ERR x\r\n", "-WEFTREFUSED 00000000000000ff\r\n", "-WEFTREFUSED 00000000000000ff 6\r\n", "+OK\r\n"] {
            assert_eq!(read(other), None, "{other}");
        }
    }
}
