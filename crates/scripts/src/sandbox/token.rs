//! How weft recognizes the errors with which its sandbox ends a script.

use bytes::Bytes;
use weft_redis::resp::error_reply;

/// Marks the refusals of one call. If a script could forge a refusal, weft would run it again after it has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token(pub(super) u64);

/// The error with which the sandbox has ended a script.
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
        let (digits, _, text) = self.parts(error)?;
        let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        let remedy = match digits {
            "*" => Some(Remedy::Copies),
            _ => (0..digits.len()).step_by(2).map(byte).collect::<Option<Vec<_>>>().map(|key| Remedy::Key(key.into())),
        };
        Some(Refusal { error: [b"-", text].concat().into(), remedy })
    }

    /// What the call has drawn by chance and from the clock, if `error` is a refusal. The next run of the call must get that.
    pub fn draws(self, error: &Bytes) -> Bytes {
        self.parts(error).map_or_else(Bytes::new, |(_, draws, _)| Bytes::copy_from_slice(draws.as_bytes()))
    }

    /// The remedy, the draws and the text of a refusal.
    fn parts(self, error: &[u8]) -> Option<(&str, &str, &[u8])> {
        let rest = error.strip_prefix(b"-")?.strip_prefix(format!("{}{:016x} ", error_reply::SCRIPT_REFUSED, self.0).as_bytes())?;
        let end = memchr::memchr(b' ', rest)?;
        let head = std::str::from_utf8(&rest[..end]).ok()?;
        let (remedy, draws) = head.split_once(';').unwrap_or((head, ""));
        Some((remedy, draws, &rest[end + 1..]))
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
