//! Whether a server closes a connection for the size of its unread replies. `upstream/overflow.rs` says what weft does about that.
//!
//! If the server still closes a connection, weft repeats its reads, and its writes get `UNKNOWN`. A read whose own reply passes the limit
//! gets `UNAVAILABLE`.

/// What a server's settings allow one connection. Of several, the greatest allows the least.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutputLimit {
    /// Any amount.
    #[default]
    None,
    /// The limit is high, or the server does not tell.
    Possible,
    /// Ordinary replies to many clients can add up to it.
    Tight,
}

impl OutputLimit {
    /// The request for the settings.
    pub const QUESTION: [&str; 5] = ["CONFIG", "GET", "client-output-buffer-limit", "maxmemory-clients", "maxmemory"];

    /// Reads the `answer` to that: names and values in turn, or nothing if it was refused.
    pub fn read(answer: &[impl AsRef<str>]) -> Self {
        let setting = |name: &str| answer.as_chunks().0.iter().find(|[key, _]| key.as_ref() == name).map(|[_, value]| value.as_ref());
        let number = |text: &str| text.parse::<u64>().ok();
        let mut normal = setting("client-output-buffer-limit").unwrap_or_default().split(' ').skip_while(|word| *word != "normal").skip(1);
        let of_all = setting("maxmemory-clients").and_then(|text| match text.strip_suffix('%') {
            Some(percent) => (number(setting("maxmemory")?)? / 100).checked_mul(number(percent)?),
            None => number(text),
        });
        let [hard, soft, of_all] = [normal.next().and_then(number), normal.next().and_then(number), of_all].map(|bytes| match bytes {
            Some(0) => Self::None,
            Some(1..TIGHT_BYTES) => Self::Tight,
            _ => Self::Possible,
        });
        hard.max(soft).max(of_all)
    }
}

/// A server reads about 500 short requests at once, so this takes replies of half a megabyte each.
const TIGHT_BYTES: u64 = 256 * 1024 * 1024;
