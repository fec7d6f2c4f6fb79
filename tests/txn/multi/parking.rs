//! Many idle watches. They share connections where these run out, and each still hears the truth about its own keys.

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};

const CLIENTS: usize = 150;

/// Clients that each watch a key of their own on the first shard.
struct Scene {
    shards: Shards,
    weft: Weft,
    watchers: Vec<(Client, String)>,
}

impl Scene {
    /// With `ways` as `WEFT_WAYS`.
    fn new(shards: Shards, ways: &str) -> Self {
        let weft = Weft::setup(&shards).env("WEFT_WAYS", ways).set("workers", 1).set("upstream.leased_connections_max", 4).start();
        let watch = |number| {
            let (mut client, key) = (weft.client(), shards.key_on(0, &format!("k{number}:")));
            client.must_ok(&format!("SET {key} 0"));
            client.must_ok(&format!("WATCH {key}"));
            (client, key)
        };
        Self { watchers: (0..CLIENTS).map(watch).collect(), shards, weft }
    }

    fn parked(shards: Shards) -> Self {
        let scene = Self::new(shards, "parking=on");
        let mut direct = scene.shards.servers()[0].client();
        eventually(PATIENCE, "the watches share connections", || direct.call("CLIENT LIST").text().unwrap().lines().count() < 35);
        scene
    }

    /// The numbers of the clients whose EXEC answers nil.
    fn broken(&mut self) -> Vec<usize> {
        let other = self.shards.key_on(1, "other");
        let broken = |(number, (client, key)): (usize, &mut (Client, String))| {
            client.must_ok("MULTI");
            let keys = &[&*key, &other][..1 + number % 2];
            keys.iter().for_each(|key| client.must_queue(&format!("SET {key} mine")));
            let reply = client.call("EXEC");
            assert!(reply == Reply::NilArray || reply == Reply::Array(vec![Reply::ok(); keys.len()]), "{reply:?}");
            assert_eq!(client.call(&format!("GET {key}")) == "mine".into(), reply != Reply::NilArray);
            (reply == Reply::NilArray).then_some(number)
        };
        self.watchers.iter_mut().enumerate().filter_map(broken).collect()
    }

    /// Waits until weft has asked twice whether connections run out. By then, each watch has been idle.
    fn must_be_idle(&self) {
        let mut monitor = self.shards.servers()[0].client();
        monitor.must_ok("MONITOR");
        let is_question = |line: &Reply| line.text().is_some_and(|line| line.ends_with(r#""INFO" "clients""#));
        assert_eq!(std::iter::repeat_with(|| monitor.receive()).take(1_000).filter(is_question).take(2).count(), 2);
    }

    fn lost(&self) -> usize {
        let info = self.weft.client().call("INFO weft").text().unwrap();
        info.lines().find_map(|line| line.strip_prefix("watches_lost:")).unwrap().parse().unwrap()
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn only_the_watches_of_written_keys_break() {
    for (mode, flavor) in [(Mode::Static, Flavor::Redis7), (Mode::Cluster, Flavor::Valkey), (Mode::Cluster, Flavor::Redis8)] {
        let mut scene = Scene::parked(Shards::start(mode, flavor, 2));
        let second = Weft::start(&scene.shards);
        let (mut other, key) = (second.client(), |number: usize| &scene.watchers[number].1);
        other.must_ok(&format!("SET {} 0", key(16)));
        other.must_int(&format!("DEL {}", key(41)), 1);
        other.must_ok(&format!("MSET {} 1 {} 1", key(60), scene.shards.key_on(1, "far")));
        other.must_int(&format!("SETNX {} 1", key(70)), 0);
        // A further WATCH neither forgets a change, nor invents one.
        [41, 42].into_iter().for_each(|number| scene.watchers[number].0.must_ok("WATCH more"));
        assert_eq!((scene.broken(), scene.lost()), (vec![16, 41, 60], 0), "{mode:?} {flavor:?}");
        let mut direct = scene.shards.servers()[0].client();
        eventually(PATIENCE, "the shared connection ends", || direct.call("INFO clients").text().unwrap().contains("tracking_clients:0"));
    }
}

#[test]
fn a_key_that_expires_unnoticed_breaks_its_watch() {
    let mut scene = Scene::parked(Shards::fixed(Flavor::main(), 2));
    let mut direct = scene.shards.servers()[0].client();
    direct.must_ok("DEBUG SET-ACTIVE-EXPIRE 0");
    let (client, key) = &mut scene.watchers[50];
    client.must_ok("UNWATCH");
    client.must_ok(&format!("SET {key} 0 EX 3"));
    client.must_ok(&format!("WATCH {key}"));
    direct.must_ok("SET clock 0 EX 3");
    eventually(PATIENCE, "the key's time is over", || direct.call("GET clock") == Reply::Nil);
    assert_eq!(scene.broken(), [50]);
}

#[test]
fn another_database_breaks_no_watch() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut direct = shards.servers()[0].client();
    direct.must_ok("SELECT 1");
    direct.must_ok(&["SET", &shards.key_on(0, "used"), "1"]);
    let mut scene = Scene::new(shards, "parking=on");
    let asked = || direct.call("INFO commandstats").text().unwrap().contains(&format!("client|info:calls={CLIENTS},"));
    eventually(PATIENCE, "weft has tried to park each watch", asked);
    scene.watchers.iter().for_each(|(_, key)| direct.must_ok(&format!("SET {key} 1")));
    direct.must_ok("FLUSHDB");
    assert_eq!(scene.broken(), [0; 0]);
}

#[test]
fn a_flush_of_another_database_breaks_no_watch_while_connections_are_left() {
    let mut scene = Scene::new(Shards::fixed(Flavor::main(), 2), "");
    scene.must_be_idle();
    let mut other = scene.weft.client();
    other.must_ok(&format!("SET {} 1", scene.watchers[60].1));
    other.must_ok("SELECT 1");
    other.must_ok("FLUSHDB");
    assert_eq!((scene.broken(), scene.lost()), (vec![60], 0));
}

#[test]
fn a_flush_of_another_database_causes_no_nil_of_a_parked_watch() {
    let mut scene = Scene::parked(Shards::fixed(Flavor::main(), 2));
    let mut other = scene.weft.client();
    other.must_ok(&format!("SET {} 1", scene.watchers[60].1));
    other.must_ok("SELECT 1");
    other.must_ok("FLUSHDB");
    let [written, unchanged] = [60, 61].map(|number| {
        scene.watchers[number].0.must_ok("MULTI");
        scene.watchers[number].0.call("EXEC")
    });
    assert_eq!(written, Reply::NilArray);
    assert!(matches!(&unchanged, Reply::Error(text) if text.starts_with("UNAVAILABLE connections ran short")), "{unchanged:?}");
}

#[test]
fn a_flush_breaks_all_watches() {
    let mut scene = Scene::parked(Shards::fixed(Flavor::main(), 2));
    scene.weft.client().must_ok("FLUSHDB");
    assert_eq!(scene.broken().len(), CLIENTS);
}

#[test]
fn watches_are_lost_with_the_connection_that_they_share() {
    let mut scene = Scene::parked(Shards::fixed(Flavor::main(), 2));
    let mut direct = scene.shards.servers()[0].client();
    let clients = direct.call("CLIENT LIST").text().unwrap();
    let shared = clients.lines().find(|line| line.contains(" flags=t")).unwrap();
    direct.must_int(&format!("CLIENT KILL ID {}", &shared.split(' ').next().unwrap()["id=".len()..]), 1);
    let broken = scene.broken().len();
    assert!(broken > CLIENTS / 2 && broken == scene.lost(), "{broken}");
}

#[test]
fn more_clients_may_watch_than_a_shard_takes() {
    let mut scene = Scene::new(Shards::fixed_with(Flavor::main(), 2, &["--maxclients", "60"]), "");
    assert_eq!(scene.broken(), [0; 0]);
}

#[test]
fn watches_that_were_idle_before_give_way_when_others_take_the_connections() {
    let mut scene = Scene::new(Shards::fixed_with(Flavor::main(), 2, &["--maxclients", "400"]), "");
    scene.must_be_idle();
    let server = &scene.shards.servers()[0];
    let mut others: Vec<Client> = (0..60).map(|_| server.client()).collect();
    let connected = |client: &mut Client| client.call("CLIENT LIST").text().unwrap().lines().count();
    eventually(PATIENCE, "watches have been parked", || others[0].call("CLIENT LIST").text().unwrap().contains(" flags=t"));
    eventually(PATIENCE, "half of the connections are free again", || connected(&mut others[0]) < 200);
    assert_eq!(scene.broken(), [0; 0]);
}
