//! Guesses whether a script has built the name of a key from its arguments. weft computes such a name from
//! the script's text, which MONITOR rarely shows.

use weft_redis::resp::Request;

/// The short arguments of the latest call of a script. They are dropped with the next line of a client.
#[derive(Default)]
pub(super) struct Arguments(Vec<Box<[u8]>>);

impl Arguments {
    /// Those of `call`, with its declared keys.
    pub(super) fn of(call: &Request) -> Self {
        let words = call.args_from(3).filter(|word| (1..=WORD_BYTES_MAX).contains(&word.len()));
        Self(words.take(WORDS_MAX).map(Box::from).collect())
    }

    /// Whether `name` seems to consist of one of them and of constant text. After the script's first command, a part with digits is more
    /// likely an ID from a reply.
    pub(super) fn explain(&self, name: &[u8], is_first_command: bool) -> bool {
        let is_constant = |text: &[u8]| is_first_command || !text.iter().any(u8::is_ascii_digit);
        let is_border = |byte: Option<&u8>| byte.is_none_or(|byte| !byte.is_ascii_alphanumeric());
        let is_around = |word: &[u8], at: usize| {
            let (before, after) = (&name[..at], &name[at + word.len()..]);
            is_border(before.last()) && is_border(after.first()) && is_constant(before) && is_constant(after)
        };
        self.0.iter().any(|word| name.windows(word.len()).enumerate().any(|(at, part)| part == &word[..] && is_around(word, at)))
    }
}

const WORDS_MAX: usize = 16;
const WORD_BYTES_MAX: usize = 128;
