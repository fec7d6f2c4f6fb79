//! Reads the file of users. If it names a command or a category that weft does not know, the shards are asked before that counts as an error.
//!
//! Any shard may be the one that knows the name. So the name is wrong only when all have answered; until then a weft that starts waits.
//!
//! A name with a dot, as modules have them, is not checked.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::oneshot;
use weft_metrics::Metrics;
use weft_redis::acl;
use weft_routing::primary_term::PrimaryTerm;
use weft_settings::config::{Config, ConfigError, Running, TopologyConfig};
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::Topology;
use weft_shards::upstream::{Handshake, Node, learn_catalogue};

use crate::clients::Users;

/// A server to ask, and what says which one that is.
type Server = (NodeAddr, Option<PrimaryTerm>);

/// Why the file was not taken over.
enum Flaw {
    Wrong(String),
    /// It names what weft does not know, and not all shards have answered.
    Unasked(String),
}

/// Reads `users` from the file that `running` names, now and at each reload. The shards are those of `topology`; without one, the servers
/// that the configuration names.
///
/// # Errors
/// What is wrong with the file.
pub(super) fn follow(running: &Running, users: &Arc<Users>, topology: Option<Topology>) -> Result<(), ConfigError> {
    let users = Arc::clone(users);
    running.also_read("acl_file", move |config| {
        let has_changed = read(&users, config, topology.as_ref()).map_err(|(Flaw::Wrong(text) | Flaw::Unasked(text))| text)?;
        users.warn_of_invisible_characters();
        Ok(has_changed)
    })
}

/// Checks the file that `running` names. Returns a warning if only shards that do not answer could tell whether it is right.
///
/// # Errors
/// What is wrong with the file.
pub(super) fn check(running: &Running, users: &Arc<Users>) -> Result<Option<String>, ConfigError> {
    match read(users, running.current(), None) {
        Ok(_) => Ok(None),
        Err(Flaw::Unasked(warning)) => Ok(Some(warning)),
        Err(Flaw::Wrong(problems)) => running.also_read("acl_file", move |_| Err(problems.clone())).map(|()| None),
    }
}

/// Returns when the shards of `topology` have told enough to judge the file.
pub(super) async fn await_shards(users: &Arc<Users>, config: &'static Config, topology: &Topology) {
    let mut has_warned = false;
    loop {
        let (users, topology, (tell, told)) = (Arc::clone(users), topology.clone(), oneshot::channel());
        // This thread must go on looking for the shards, and a signal must not wait for their answers.
        drop(std::thread::Builder::new().spawn(move || drop(tell.send(read(&users, config, Some(&topology))))));
        let Ok(Err(Flaw::Unasked(warning))) = told.await else { return };
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!("{warning}; weft serves when they have answered");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Checks that the configuration says how clients log in.
///
/// # Errors
/// It leaves that open.
pub(super) fn check_login(running: &Running) -> Result<(), ConfigError> {
    running.current().check_login(running.file().unwrap_or(Path::new("proxy.yaml")))
}

/// Warns whenever a change of the configured password or of the rules leaves the default user with other passwords. Never returns.
pub(super) async fn follow_passwords(users: &Users) {
    loop {
        tokio::time::sleep(PASSWORD_LOOK).await;
        users.warn_of_other_passwords();
    }
}

/// Whether the file has an error that no shard can remove. Then weft need not wait for its shards.
pub(super) fn is_wrong_anyway(users: &Users, config: &Config) -> bool {
    load(users, config).is_err_and(|problems| only_unknown_names(&problems, config).is_none())
}

/// Loads the file, and asks the shards if that may help. Returns whether the users have changed.
fn read(users: &Users, config: &Config, topology: Option<&Topology>) -> Result<bool, Flaw> {
    let have_all_answered = match load(users, config) {
        Err(problems) if acl::has_unknown_names(&problems) => match topology {
            Some(topology) => ask(config, primaries(topology)),
            None => ask(config, configured(config)) && !has_sentinels(config),
        },
        loaded => return loaded.map_err(Flaw::Wrong),
    };
    load(users, config).map_err(|problems| match only_unknown_names(&problems, config).filter(|_| !have_all_answered) {
        Some(places) => Flaw::Unasked(format!("the shards could not be asked about names that weft does not know: {places}")),
        None => Flaw::Wrong(problems),
    })
}

fn only_unknown_names(problems: &str, config: &Config) -> Option<String> {
    acl::only_unknown_names(problems, &config.listen.acl_file.as_ref()?.display().to_string())
}

fn has_sentinels(config: &Config) -> bool {
    matches!(&config.topology, TopologyConfig::Static(fixed) if fixed.shards.iter().any(|shard| shard.sentinel.is_some()))
}

fn load(users: &Users, config: &Config) -> Result<bool, String> {
    users.load(!config.listen.credentials.is_none())
}

fn primaries(topology: &Topology) -> Vec<Server> {
    let map = topology.current();
    map.shards().iter().zip(map.ids()).map(|(shard, id)| (shard.address.clone(), map.primary_term(id).cloned())).collect()
}

fn configured(config: &Config) -> Vec<Server> {
    match &config.topology {
        TopologyConfig::Cluster(cluster) => cluster.seeds.iter().map(|seed| (seed.clone(), None)).collect(),
        TopologyConfig::Static(fixed) => {
            fixed.shards.iter().filter(|shard| shard.sentinel.is_none()).map(|shard| (shard.address.clone(), None)).collect()
        }
    }
}

/// Learns the commands of `servers`, and returns whether all have answered.
///
/// It blocks as reading the file does, and the caller's thread may have a runtime, so it takes another one.
fn ask(config: &Config, servers: Vec<Server>) -> bool {
    let learn = || {
        let Ok(runtime) = Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) else { return false };
        let handshake = Handshake { credentials: config.upstream.credentials.clone(), ..Handshake::default() };
        let node = |(address, primary_term)| {
            Node::new(address, primary_term, handshake.clone(), config.upstream.clone(), Metrics::default().worker())
        };
        runtime.block_on(learn_catalogue(&servers.into_iter().map(node).collect::<Vec<_>>()))
    };
    std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, learn).is_ok_and(|thread| thread.join().unwrap_or(false)))
}

/// The time between two attempts to ask the shards. Each of those that answer sends hundreds of kilobytes.
const PAUSE: Duration = Duration::from_secs(1);

/// The time between two looks at the default user's passwords.
const PASSWORD_LOOK: Duration = Duration::from_millis(500);
