//! The servers for most tests of commands: three static shards and a cluster of the main server, and static shards of Valkey. Each has a
//! weft before it, and a plain server for comparison.
//!
//! Starting them takes seconds, so tests that run at the same time share them. Each test uses its own [`Stage::keys`]. A test that changes
//! a server's settings starts a [`Fleet`] for itself. The servers end with the last test that uses them.
//!
//! Under `make test-compose`, the shared fleet is that of `docker-compose.yml`.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};

use super::{Args as _, Client, Flavor, Mode, Server, Shards, Weft, compose, encode};

/// Three shards, a weft before them, and a plain server.
pub(crate) struct Fleet {
    mode: Mode,
    flavor: Flavor,
    /// The shards.
    pub(crate) shards: Shards,
    /// The proxy.
    pub(crate) weft: Weft,
    alone: Server,
}

impl Fleet {
    /// The kinds of fleets that tests run on.
    pub(crate) fn kinds() -> impl Iterator<Item = (Mode, Flavor)> {
        Flavor::usual().map(|flavor| (Mode::Static, flavor)).chain([(Mode::Cluster, Flavor::main())])
    }

    /// Starts a fleet with the default configuration.
    #[track_caller]
    pub(crate) fn start((mode, flavor): (Mode, Flavor)) -> Self {
        let shards = Shards::start(mode, flavor, 3);
        let weft = Weft::start(&shards);
        Self { mode, flavor, shards, weft, alone: Server::start(flavor, &[]) }
    }

    /// The containers of `make test-compose`, before any failover.
    fn of_compose() -> Self {
        let server = |service| Server::at(compose::node(service));
        let shards = Shards::formed(["redis-1", "redis-2", "redis-3"].map(server).into());
        let weft = Weft::setup(&shards).running_at(compose::logged_in(compose::weft(1)));
        Self { mode: Mode::Cluster, flavor: Flavor::main(), shards, weft, alone: server("alone") }
    }
}

/// Runs `scene` on every kind of fleet.
#[track_caller]
pub(crate) fn on_each(scene: impl Fn(&Stage<'_>)) {
    let fleets = shared();
    fleets.iter().for_each(|fleet| on(fleet, &scene));
}

/// Runs `scene` on the shared cluster, for a test of a client that cannot tell the kinds apart.
#[track_caller]
pub(crate) fn on_one(scene: impl Fn(&Stage<'_>)) {
    on(shared().iter().find(|fleet| fleet.mode == Mode::Cluster).expect("a cluster is shared"), scene);
}

/// Runs `scene` on a fleet of every kind that no other test shares.
#[track_caller]
pub(crate) fn on_each_alone(scene: impl Fn(&Stage<'_>)) {
    Fleet::kinds().for_each(|kind| on(&Fleet::start(kind), &scene));
}

/// Runs `scene` on a fleet of every kind that no other test shares, in both isolations.
#[track_caller]
pub(crate) fn on_each_isolation(scene: impl Fn(&Stage<'_>)) {
    for kind in Fleet::kinds() {
        let mut fleet = Fleet::start(kind);
        on(&fleet, &scene);
        fleet.weft = Weft::setup(&fleet.shards).set("isolation", "relaxed").start();
        on(&fleet, &scene);
    }
}

fn on(fleet: &Fleet, scene: impl Fn(&Stage<'_>)) {
    super::admission::wait();
    let _named = Named(fleet);
    scene(&Stage { fleet });
}

/// One fleet, as a test uses it.
pub(crate) struct Stage<'a> {
    fleet: &'a Fleet,
}

impl Stage<'_> {
    /// A client of weft that speaks RESP2.
    #[track_caller]
    pub(crate) fn client(&self) -> Client {
        self.fleet.weft.client()
    }

    /// A client of weft that speaks RESP3.
    #[track_caller]
    pub(crate) fn client_resp3(&self) -> Client {
        self.fleet.weft.client_resp3()
    }

    /// The shards.
    pub(crate) fn shards(&self) -> &Shards {
        &self.fleet.shards
    }

    /// The proxy.
    pub(crate) fn weft(&self) -> &Weft {
        &self.fleet.weft
    }

    /// The address of the plain server.
    pub(crate) fn alone(&self) -> SocketAddr {
        self.fleet.alone.address()
    }

    /// Whether the shards have several databases.
    pub(crate) fn is_static(&self) -> bool {
        self.fleet.mode == Mode::Static
    }

    /// The flavor of the servers.
    pub(crate) fn flavor(&self) -> Flavor {
        self.fleet.flavor
    }

    /// Three keys, one on each shard, that no test has used before.
    pub(crate) fn keys(&self) -> [String; 3] {
        static SETS: AtomicU32 = AtomicU32::new(0);
        let set = SETS.fetch_add(1, Ordering::Relaxed);
        [0, 1, 2].map(|shard| self.fleet.shards.key_on(shard, &format!("k{set}:")))
    }

    /// Checks that weft answers `commands` exactly as the plain server does, byte for byte, in RESP2 and in RESP3. Semicolons separate the
    /// commands. `X`, `Y` and `Z` in them stand for keys on three shards. The test sends the commands one by one, and then once more in one
    /// write with other keys.
    #[track_caller]
    pub(crate) fn must_agree(&self, commands: &str) {
        let commands: Vec<Vec<Vec<u8>>> = commands.split(';').map(|command| command.args()).collect();
        self.must_agree_on(&commands);
    }

    /// Like [`Self::must_agree`], for commands whose arguments are not plain words.
    #[track_caller]
    pub(crate) fn must_agree_on(&self, commands: &[Vec<Vec<u8>>]) {
        for connect in [Client::connect, Client::connect_resp3] {
            let [mut proxy, mut server] = [self.fleet.weft.address(), self.fleet.alone.address()].map(connect);
            for at_once in [false, true] {
                let commands = with_keys(commands, &self.keys());
                if at_once {
                    let pipeline: Vec<u8> = commands.iter().flat_map(|command| encode(command.as_slice())).collect();
                    proxy.send_raw(&pipeline);
                    server.send_raw(&pipeline);
                }
                for command in &commands {
                    if !at_once {
                        proxy.send(command.as_slice());
                        server.send(command.as_slice());
                    }
                    let [ours, theirs] = [&mut proxy, &mut server].map(|client| shown(&client.receive_frame()));
                    let command: Vec<_> = command.iter().map(|word| shown(word)).collect();
                    assert_eq!(ours, theirs, "weft and the server disagree about {}", command.join(" "));
                }
            }
        }
    }
}

/// `commands` with the words `X`, `Y` and `Z` replaced by keys.
fn with_keys(commands: &[Vec<Vec<u8>>], keys: &[String; 3]) -> Vec<Vec<Vec<u8>>> {
    let word = |word: &Vec<u8>| match &word[..] {
        [letter @ b'X'..=b'Z'] => keys[usize::from(letter - b'X')].clone().into_bytes(),
        _ => word.clone(),
    };
    commands.iter().map(|command| command.iter().map(word).collect()).collect()
}

fn shown(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string().chars().take(400).collect()
}

/// Prints the kind of the fleet on which a test failed.
struct Named<'a>(&'a Fleet);

impl Drop for Named<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- that was on {:?} shards of {:?}", self.0.mode, self.0.flavor);
        }
    }
}

/// The fleets that all currently running tests share.
#[track_caller]
fn shared() -> Arc<Vec<Fleet>> {
    static FLEETS: Mutex<Weak<Vec<Fleet>>> = Mutex::new(Weak::new());
    static COMPOSE: LazyLock<Arc<Vec<Fleet>>> = LazyLock::new(|| Arc::new(vec![Fleet::of_compose()]));
    if compose::project().is_some() {
        return Arc::clone(&COMPOSE);
    }
    let mut fleets = FLEETS.lock().unwrap_or_else(PoisonError::into_inner);
    fleets.upgrade().unwrap_or_else(|| {
        let started = std::thread::scope(|scope| {
            let starting = Vec::from_iter(Fleet::kinds().map(|kind| scope.spawn(move || Fleet::start(kind))));
            starting.into_iter().map(|fleet| fleet.join().expect("the fleet starts")).collect()
        });
        let started = Arc::new(started);
        *fleets = Arc::downgrade(&started);
        started
    })
}
