//! Some keys of one server, and how many of them are *strays*: keys that a layout places on another shard.

/// What a sample has found so far.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    keys: usize,
    strays: usize,
    /// One stray, for the operator.
    example: Option<String>,
}

impl Sample {
    /// Counts `keys` of database `db`, except weft's own.
    pub fn add(&mut self, db: u32, keys: &[Vec<u8>], is_stray: impl Fn(&[u8]) -> bool) {
        let keys: Vec<&Vec<u8>> = keys.iter().filter(|key| !key.starts_with(b"__weft:")).collect();
        let strays: Vec<&&Vec<u8>> = keys.iter().filter(|key| is_stray(key)).collect();
        self.keys += keys.len();
        self.strays += strays.len();
        self.example = self.example.take().or_else(|| strays.first().map(|key| key_text(db, key)));
    }

    /// Whether it has found any.
    pub fn has_strays(&self) -> bool {
        self.strays > 0
    }

    /// The strays in words, if there are any.
    pub fn finding(&self) -> Option<String> {
        let Self { keys, strays, example } = self;
        Some(format!("{strays} of {keys} sampled keys of its server lie where weft does not look for them, such as {}", example.as_ref()?))
    }
}

/// `key` of database `db` for an operator. A long name is cut.
pub fn key_text(db: u32, key: &[u8]) -> String {
    let (shown, rest) = key.split_at(key.len().min(SHOWN_BYTES));
    format!("`{}{}` in database {db}", shown.escape_ascii(), if rest.is_empty() { "" } else { "…" })
}

const SHOWN_BYTES: usize = 200;
