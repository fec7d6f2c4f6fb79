//! What is known of the server whose requests a log shows.

use weft_shards::affinity::Rule;

/// The origin of a log.
#[derive(Default)]
pub struct Source {
    /// What kind of server it is.
    pub kind: SourceKind,
    /// The affinity rules in force, if it is a weft.
    pub rules: Vec<Rule>,
    /// A uniform sample of the names of its keys. Empty if it was not asked.
    pub keyspace: Vec<Box<[u8]>>,
}

/// The kinds of [`Source`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum SourceKind {
    /// A saved log, of any server.
    #[default]
    Log,
    /// A primary outside a cluster.
    Server,
    /// A replica, which does not see its primary's reads.
    Replica,
    /// One node of a cluster.
    ClusterNode,
    /// A weft.
    Weft,
}
