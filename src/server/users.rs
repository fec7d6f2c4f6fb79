//! Reads the file of users. If it names a command or a category that weft does not know, the shards are asked before that counts as an error.

use std::sync::Arc;

use tokio::runtime::{Builder, LocalOptions};

use crate::acl;
use crate::config::{Config, ConfigError, Running, TopologyConfig};
use crate::metrics::Metrics;
use crate::node_addr::NodeAddr;
use crate::session::Users;
use crate::topology::{Tenure, Topology};
use crate::upstream::{Handshake, Node, learn_catalogue};

/// A server to ask, and what says which one that is.
type Server = (NodeAddr, Option<Tenure>);

/// Reads `users` from the file that `running` names, now and at each reload. The shards are those of `topology`; without one, the servers
/// that the configuration names.
///
/// # Errors
/// What is wrong with the file.
pub(super) fn follow(running: &Running, users: &Arc<Users>, topology: Option<Topology>) -> Result<(), ConfigError> {
    let users = Arc::clone(users);
    running.also_read("acl_file", move |config| match load(&users, config) {
        Err(problems) if acl::has_unknown_names(&problems) => {
            ask(config, topology.as_ref().map_or_else(|| configured(config), primaries));
            load(&users, config)
        }
        loaded => loaded,
    })
}

/// Whether the file has an error that no shard can remove. Then weft need not wait for its shards.
pub(super) fn is_wrong_anyway(users: &Users, config: &Config) -> bool {
    load(users, config).is_err_and(|problems| !acl::has_unknown_names(&problems))
}

fn load(users: &Users, config: &Config) -> Result<bool, String> {
    users.load(!config.listen.credentials.is_none())
}

fn primaries(topology: &Topology) -> Vec<Server> {
    let map = topology.current();
    map.shards().iter().zip(map.ids()).map(|(shard, id)| (shard.address.clone(), map.tenure(id).cloned())).collect()
}

fn configured(config: &Config) -> Vec<Server> {
    match &config.topology {
        TopologyConfig::Cluster(cluster) => cluster.seeds.iter().map(|seed| (seed.clone(), None)).collect(),
        TopologyConfig::Static(fixed) => {
            fixed.shards.iter().filter(|shard| shard.sentinel.is_none()).map(|shard| (shard.address.clone(), None)).collect()
        }
    }
}

/// Learns the commands of `servers`. It blocks as reading the file does, and the caller's thread may have a runtime, so it takes another one.
fn ask(config: &Config, servers: Vec<Server>) {
    let learn = || {
        let Ok(runtime) = Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) else { return };
        let handshake = Handshake { credentials: config.upstream.credentials.clone(), ..Handshake::default() };
        let node = |(address, tenure)| Node::new(address, tenure, handshake.clone(), config.upstream.clone(), Metrics::default().worker());
        runtime.block_on(learn_catalogue(&servers.into_iter().map(node).collect::<Vec<_>>()));
    };
    // If this fails, the names stay unknown, and the file's error says so.
    std::thread::scope(|scope| drop(std::thread::Builder::new().spawn_scoped(scope, learn).map(|thread| thread.join())));
}
