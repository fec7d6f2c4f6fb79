//! The losses that a copy refuses, unless the operator accepts them by name.

/// What `--accept` has named. Each command knows some of these.
#[derive(Clone, Copy, Debug, Default)]
pub struct Accepted {
    /// A target may lack memory, and evict keys.
    pub room: bool,
    /// Search indexes may stay behind.
    pub indexes: bool,
    /// Time series may lose their compaction rules.
    pub compactions: bool,
}

impl Accepted {
    /// Reads the arguments of `--accept`.
    pub fn of(names: &[String]) -> Self {
        let has = |wanted: &str| names.iter().any(|name| name == wanted);
        Self { room: has("room"), indexes: has("indexes"), compactions: has("compactions") }
    }
}
