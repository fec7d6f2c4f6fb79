//! What is known about the origin of a log, apart from its lines.

use weft_settings::affinity::Rule;

/// The server that was heard. The default describes a saved log, whose server is unknown.
#[derive(Debug, Default)]
pub struct Source {
    /// The role of the server.
    pub kind: SourceKind,
    /// The affinity rules in force, if the server is a weft.
    pub rules: Vec<Rule>,
    /// Whether its `maxmemory-policy` is one of `allkeys-*`. `None` if that is not known.
    pub evicts_any_key: Option<bool>,
    /// A uniform sample of the names of its keys. It is empty if the server was not asked.
    pub keyspace: Vec<Box<[u8]>>,
    /// Its data.
    pub stored: Stored,
    /// Why the listener has stopped before its time, if it has. It is also the first of the notes.
    pub early_end: Option<&'static str>,
    /// What the reader of the input could not hear or find out. The report begins with these sentences.
    pub notes: Vec<&'static str>,
}

/// What a server stores. Sizes are in bytes.
#[derive(Debug, Default)]
pub struct Stored {
    /// What counts towards its `maxmemory`.
    pub used: u64,
    /// The part of that which its keys take.
    pub data: u64,
    /// `None` if it has no limit, or only a part of the data.
    pub maxmemory: Option<u64>,
    /// That of each planned shard, if it is another.
    pub shard_maxmemory: Option<u64>,
    /// How many keys it has.
    pub keys: u64,
    /// A uniform sample of them, each with its size. It is empty if the server was not asked.
    pub sizes: Vec<(Box<[u8]>, u64)>,
}

/// The role of a server, which decides how much of the traffic it sees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SourceKind {
    /// Unknown, because the lines come from a file.
    #[default]
    Log,
    /// A primary outside a cluster.
    Server,
    /// A replica, which sees only the effects of its primary's writes, and its own clients.
    Replica,
    /// A primary of a Redis Cluster, which sees only the requests for its slots.
    ClusterNode,
    /// A weft, which sees only its own clients.
    Weft,
}
