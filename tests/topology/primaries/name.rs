//! The name of a shard moves to another server, while the old one goes on as a primary.

use std::thread::JoinHandle;

use super::*;
use crate::support::{FaultProxy, Flavor, Mode};

/// All lines that MONITOR gives for `server`, until `stop`.
fn monitor(server: &Server, stop: &'static AtomicBool) -> JoinHandle<Vec<String>> {
    let mut client = server.client();
    client.must_ok("MONITOR");
    client.set_patience(Duration::from_millis(100));
    std::thread::spawn(move || {
        let mut lines = Vec::new();
        loop {
            match client.try_receive() {
                Ok(line) => lines.push(line.text().unwrap()),
                Err(_) if stop.load(Ordering::Relaxed) => return lines,
                Err(_) => {}
            }
        }
    })
}

/// The times of the commands that work on keys.
fn times(lines: &[String]) -> impl Iterator<Item = f64> {
    let is_work = |line: &&String| {
        ["INCR", "GET", "EVALSHA", "EXEC", "WATCH", "EXISTS", "HDEL", "blpop"].iter().any(|name| line.contains(&format!("\"{name}\"")))
    };
    lines.iter().filter(is_work).filter(|line| !line.contains("__weft:m")).map(|line| line.split(' ').next().unwrap().parse().unwrap())
}

#[test]
fn no_command_goes_to_the_old_server_after_one_went_to_the_new() {
    static STOP: AtomicBool = AtomicBool::new(false);
    let (shards, new) = (Shards::start(Mode::Static, Flavor::main(), 2), Server::start(Flavor::main(), &[]));
    let old = &shards.servers()[1];
    let port = old.address().port();
    // The same port on another address of this machine.
    let _moved = FaultProxy::start_at(([127, 0, 0, 2], port).into(), new.address());
    let hosts = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(hosts.path(), "127.0.0.1 shard.test\n").unwrap();
    let setup = Weft::setup(&shards).naming(old, &format!("address: \"shard.test:{port}\""));
    let mut weft = setup.finding_names_in(hosts.path()).start();
    new.copy_layout(old);
    let monitors = [old, &new].map(|server| monitor(server, &STOP));

    let (key, other) = (shards.key_on(1, "k"), shards.key_on(0, "k"));
    let mut watcher = weft.client();
    watcher.must_ok(&format!("WATCH {key}"));
    let mut subscriber = weft.client();
    subscriber.send(&format!("SUBSCRIBE {key}"));
    subscriber.receive();
    let mut blocked = weft.client();
    blocked.send(&format!("BLPOP {key}-list 0"));
    let writes = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for number in 0..4 {
            let (mut client, key, other, writes) = (weft.client(), &key, &other, &writes);
            scope.spawn(move || {
                while !STOP.load(Ordering::Relaxed) {
                    let commands = match number % 2 {
                        0 => vec![format!("INCR {key}"), format!("GET {key}")],
                        _ => vec!["MULTI".to_owned(), format!("INCR {key}"), format!("INCR {other}"), "EXEC".to_owned()],
                    };
                    commands.iter().for_each(|command| drop(client.call(command)));
                    writes.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let changed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let go_on = |count: usize| {
                let goal = writes.load(Ordering::Relaxed) + count;
                eventually(PATIENCE, "the clients go on", || writes.load(Ordering::Relaxed) >= goal);
            };
            go_on(100);
            assert_eq!(new.client().call("DBSIZE"), Reply::Integer(1));
            std::fs::write(hosts.path(), "127.0.0.2 shard.test\n").unwrap();
            eventually(PATIENCE, "the new server is used", || new.client().call("DBSIZE") != Reply::Integer(1));
            go_on(100);
        }));
        STOP.store(true, Ordering::Relaxed);
        changed.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
    assert_eq!(connections(old), 0);
    let [before, after] = monitors.map(|monitor| monitor.join().unwrap());
    let (last, first) = (times(&before).last().unwrap(), times(&after).next().unwrap());
    assert!(last < first, "{last} is not before {first}");
    let log = weft.process().log();
    assert!(log.contains("the shard has another server"), "{log}");
}
