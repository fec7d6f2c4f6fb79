//! Newer versions of Valkey refuse SCRIPT LOAD while they are full. A relay imitates that.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::support::{FaultProxy, Flavor, Mode, Shards, Weft, decode, encode};

/// While `server` `is_full`, it gets a FUNCTION LOAD in place of each SCRIPT LOAD, and so answers `OOM`.
fn relay(server: SocketAddr, is_full: Arc<AtomicBool>) -> FaultProxy {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for (mut near, mut far) in listener.incoming().map_while(|near| near.ok().zip(TcpStream::connect(server).ok())) {
            let (mut from, mut to, is_full) = (far.try_clone().unwrap(), near.try_clone().unwrap(), Arc::clone(&is_full));
            thread::spawn(move || std::io::copy(&mut from, &mut to));
            thread::spawn(move || {
                let (mut input, mut chunk) = (Vec::new(), vec![0; 1 << 16]);
                while let Ok(count @ 1..) = near.read(&mut chunk) {
                    input.extend_from_slice(&chunk[..count]);
                    let mut output = Vec::new();
                    while let Some((_, length)) = decode(&input) {
                        let request = Vec::from_iter(input.drain(..length));
                        let is_refused = is_full.load(Ordering::SeqCst) && request.starts_with(b"*3\r\n$6\r\nSCRIPT\r\n$4\r\nLOAD\r\n");
                        output.extend(if is_refused { encode("FUNCTION LOAD x") } else { request });
                    }
                    far.write_all(&output)?;
                }
                far.shutdown(Shutdown::Both)
            });
        }
    });
    FaultProxy::start(address)
}

#[test]
fn full_shards_that_have_lost_their_scripts_can_be_emptied() {
    for mode in Mode::ALL {
        let (mut shards, is_full) = (Shards::start(mode, Flavor::Valkey, 2), Arc::new(AtomicBool::new(false)));
        let relays = Vec::from_iter(shards.servers().iter().map(|server| relay(server.address(), Arc::clone(&is_full))));
        if mode == Mode::Cluster {
            shards.announce(&relays);
        }
        let start = || {
            relays.iter().zip(shards.servers()).fold(Weft::setup(&shards), |setup, (relay, server)| setup.through(relay, server)).start()
        };
        let (weft, [a, b, c, d]) = (start(), [(0, "a"), (0, "b"), (1, "c"), (1, "d")].map(|(shard, name)| shards.key_on(shard, name)));
        let mut client = weft.client();
        client.must_ok(&format!("MSET {a} 1 {b} 1 {c} 1 {d} 1"));
        let digest = client.call(&["SCRIPT", "LOAD", "return redis.call('DEL', KEYS[1])"]).text().unwrap();
        let everywhere = |command: &str| shards.servers().iter().for_each(|server| server.client().must_ok(command));
        everywhere("CONFIG SET maxmemory 1");
        is_full.store(true, Ordering::SeqCst);
        for (command, deleted) in [(format!("DEL {a}"), 1), (format!("DEL {b} {c}"), 2), (format!("EVALSHA {digest} 1 {d}"), 1)] {
            everywhere("SCRIPT FLUSH");
            client.must_int(&command, deleted);
        }
        everywhere("SCRIPT FLUSH");
        start().client().must_ok("FLUSHALL");
    }
}
