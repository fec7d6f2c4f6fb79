//! The set-up of a run: three shards that keep every acknowledged write, three proxies, and the wires between them.

use std::io::Write as _;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use weft::slot::Slot;
use weft::topology::layout::Layout;

use super::client::Doors;
use super::terms::Terms;
use crate::faults::moves::Move;
use crate::primaries::sentinel::start_sentinel;
use crate::reshard::layout_at;
use crate::support::{Client, FaultProxy, Flavor, Mode, PATIENCE, Process, Reply, Server, Setup, Shards, Weft, eventually_some, free_port};

/// Everything that can break.
pub(super) struct World {
    pub(super) shards: Shards,
    pub(super) wefts: Vec<Weft>,
    pub(super) doors: Arc<Doors>,
    /// Held while a slot moves.
    pub(super) slots: Arc<Mutex<()>>,
    pub(super) flavor: Flavor,
    /// Has the `proxy.yaml` for `weft reshard`, and the proxies' `hosts`.
    pub(super) folder: TempDir,
    /// The sentinel of the shard [`WATCHED`], and its port.
    sentinel: Option<(Process, u16)>,
    setups: Vec<Setup>,
    /// The wires from the first weft to each shard, then from the second ... All wefts of a cluster share three wires, since each node
    /// announces a single address.
    links: Vec<FaultProxy>,
}

impl World {
    /// Starts shards, wires and proxies.
    #[track_caller]
    pub(super) fn start(terms: &Terms) -> Self {
        let flavor = if terms.moves && terms.mode == Mode::Cluster { Flavor::Valkey } else { Flavor::Redis };
        let mut shards = Shards::start_with(terms.mode, flavor, SHARDS, &KEEPING_EVERYTHING);
        let sets = if terms.mode == Mode::Cluster { 1 } else { WEFTS };
        let links: Vec<FaultProxy> = (0..sets).flat_map(|_| shards.servers()).map(|server| FaultProxy::start(server.address())).collect();
        if terms.mode == Mode::Cluster {
            shards.announce(&links);
        }
        let (folder, port) = (tempfile::tempdir().unwrap(), free_port());
        let (mut topology, mut sentinel, hosts) = (shards.topology(), None, folder.path().join("hosts"));
        if terms.moves && terms.mode == Mode::Static {
            let watched = &shards.servers()[WATCHED];
            sentinel = Some((start_sentinel(watched, port, folder.path()), port));
            let found = format!("sentinel: {{master: shard, sentinels: [\"127.0.0.1:{port}\"], password: told}}");
            topology = topology.replace(&format!("address: \"{}\"", watched.address()), &found);
            std::fs::write(&hosts, "127.0.0.1 shard.test\n").unwrap();
            ask_sentinel(port).must_ok("SENTINEL SET shard down-after-milliseconds 600000");
        }
        std::fs::write(folder.path().join("proxy.yaml"), format!("topology: {topology}")).unwrap();
        let setup = |weft: usize| match (Weft::setup(&shards).before(&topology), &sentinel) {
            (setup, None) => setup,
            (setup, Some(_)) => {
                let name = format!("address: \"shard.test:{}\"", links[weft * SHARDS + NAMED].address().port());
                setup.naming(&shards.servers()[NAMED], &name).finding_names_in(&hosts)
            }
        };
        let mut setups: Vec<Setup> = (0..WEFTS).map(|weft| terms.setup(wired(setup(weft), &shards, &links, weft))).collect();
        // The second weft keeps no replies, so it commits everything without scripts.
        setups[1] = setups[1].clone().set("transactions.kept_reply_bytes_max", 0);
        // In a cluster, the reads of the first weft rely on reports of locks however few they are.
        setups[0] = setups[0].clone().set("upstream.track_locks_from", 1);
        // The same for watches, at the first two wefts.
        setups[..2].iter_mut().for_each(|setup| *setup = setup.clone().set("transactions.track_watches_from", 1));
        // The clients of the last weft move between its workers.
        setups[WEFTS - 1] = setups[WEFTS - 1].clone().env("WEFT_ROVING", "1");
        let wefts: Vec<Weft> = setups.iter().map(|setup| setup.clone().start()).collect();
        let doors = Arc::new(Mutex::new(wefts.iter().map(Weft::address).collect()));
        Self { shards, wefts, doors, slots: Arc::default(), flavor, folder, sentinel, setups, links }
    }

    /// A client of the sentinel.
    pub(super) fn sentinel(&self) -> Client {
        ask_sentinel(self.sentinel.as_ref().unwrap().1)
    }

    /// Lets the name of the shard [`NAMED`] lead to `address`. The file is overwritten in place, so that it never lacks the name.
    pub(super) fn name(&self, address: &str) {
        std::fs::File::options().write(true).open(self.folder.path().join("hosts")).unwrap().write_all(address.as_bytes()).unwrap();
    }

    /// The newest layout of static shards.
    pub(super) fn layout(&self) -> Layout {
        self.shards.servers().iter().filter_map(layout_at).max_by_key(|layout| layout.epoch).unwrap()
    }

    /// The index of the server that has `key` now.
    pub(super) fn owner(&self, key: &str) -> usize {
        let has_it = |server: &Server| !matches!(server.client().call(&["EXISTS", key]), Reply::Error(_));
        match self.shards.mode() {
            Mode::Static => self.layout().map(&[]).locate(key.as_bytes()).unwrap().1.index(),
            Mode::Cluster => self.shards.servers().iter().position(has_it).expect("some node has the slot"),
        }
    }

    /// Replaces the weft at `index`. If `variable` is given, the new one gets it in its environment.
    #[track_caller]
    pub(super) fn start_weft(&mut self, index: usize, variable: Option<(&str, &str)>) {
        let setup = self.setups[index].clone();
        let setup = variable.into_iter().fold(setup, |setup, (name, value)| setup.env(name, value));
        self.wefts[index] = setup.start();
        self.doors.lock().unwrap()[index] = self.wefts[index].address();
    }

    /// How many wires there are.
    pub(super) fn links(&self) -> usize {
        self.links.len()
    }

    /// The wire at `index`, or its neighbour where the sentinel names the server itself.
    pub(super) fn link(&self, index: usize) -> &FaultProxy {
        &self.links[index - usize::from(self.sentinel.is_some() && index % SHARDS == WATCHED)]
    }

    /// The wires to the shard at `index`.
    pub(super) fn links_to(&self, index: usize) -> impl Iterator<Item = &FaultProxy> {
        self.links.iter().skip(index).step_by(SHARDS)
    }

    /// Moves the slot of `key` to another node of the cluster during `time`. `choice` selects the node.
    #[track_caller]
    pub(super) fn move_slot(&self, key: &str, choice: usize, time: Duration) {
        let _moving = self.slots.lock().unwrap();
        let owner = self.owner(key);
        let moving = Move::begin(&self.shards, key, owner, (owner + 1 + choice % (SHARDS - 1)) % SHARDS);
        std::thread::sleep(time / 2);
        moving.move_keys();
        std::thread::sleep(time / 2);
        moving.finish();
    }

    /// Waits for up to `patience` until weft has removed all its keys from the shards. Returns the remaining ones.
    pub(super) fn settle(&self, patience: Duration) -> Vec<(usize, String)> {
        let began = Instant::now();
        loop {
            let left = self.shards.internal_keys();
            if left.is_empty() || began.elapsed() > patience {
                return left;
            }
            std::thread::sleep(SETTLING_POLL);
        }
    }

    /// The reply to `command` directly from the shard that has `key`.
    #[track_caller]
    pub(super) fn ask(&self, clients: &mut [Client], key: &str, command: &[String]) -> Reply {
        let layout = clients[0].call("GET __weft:m").text().and_then(|text| Layout::parse(text.as_bytes()));
        let slot = Slot::of(key.as_bytes()).index() as u16;
        let owner = layout.and_then(|layout| layout.members.iter().position(|one| one.slots.iter().any(|range| range.contains(&slot))));
        let first = owner.unwrap_or_else(|| self.shards.shard_of(key));
        let replies = (0..SHARDS).map(|turn| clients[(first + turn) % SHARDS].call(command));
        // After a move, another node has the slot.
        let mut replies = replies.filter(|reply| !matches!(reply, Reply::Error(text) if text.starts_with("MOVED")));
        replies.next().expect("some node has the slot")
    }

    /// Empties the shards. No operation may be running.
    #[track_caller]
    pub(super) fn clear(&self) {
        self.wefts[0].client().must_ok("FLUSHALL");
    }
}

/// The setup of a weft that uses its wires.
fn wired(setup: Setup, shards: &Shards, links: &[FaultProxy], weft: usize) -> Setup {
    if shards.mode() == Mode::Cluster {
        return setup.seeded_by_all(shards);
    }
    let own = links.iter().skip(weft * SHARDS).take(SHARDS);
    own.zip(shards.servers()).fold(setup, |setup, (link, server)| setup.through(link, server))
}

fn ask_sentinel(port: u16) -> Client {
    let mut client = eventually_some(PATIENCE, "the sentinel listens", || Client::try_connect(([127, 0, 0, 1], port).into()).ok());
    client.must_ok("AUTH told");
    client
}

/// Where keys move, a sentinel names the server of one static shard, and another one has a DNS name.
pub(super) const WATCHED: usize = 1;
pub(super) const NAMED: usize = 2;

/// How many shards there are.
pub(super) const SHARDS: usize = 3;
/// How many proxies there are.
pub(super) const WEFTS: usize = 3;

/// The shard writes each acknowledged command to its file, so a killed shard restarts with it. With `no`, the system decides when the file
/// reaches the disk, which matters only if the machine dies. Unlike `everysec`, `no` never delays the write itself.
pub(super) const KEEPING_EVERYTHING: [&str; 6] = ["--repl-diskless-sync-delay", "0", "--appendonly", "yes", "--appendfsync", "no"];

const SETTLING_POLL: Duration = Duration::from_millis(50);
