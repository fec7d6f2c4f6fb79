//! A new weft takes over from the one that serves, or gets its sockets from systemd: what clients notice of it, and what happens when it cannot.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;

use crate::support::{Client, Flavor, Mode, Operator, PATIENCE, Reply, Setup, Shards, Weft, eventually, reserved_port};

/// A weft that others can replace, with its unix socket for clients and the one for its successor.
fn replaceable(shards: &Shards, folder: &Path) -> Setup {
    let unix = format!("unix:{}", folder.join("clients").display());
    Weft::setup(shards).set("hand_over", folder.join("next").display()).also_listening_on(&unix)
}

/// The whole answer to `request`, which ends the connection.
fn answer(mut stream: impl Read + Write, request: &str) -> std::io::Result<String> {
    let mut answer = String::new();
    stream.write_all(request.as_bytes())?;
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[test]
fn no_client_that_connects_notices_it() {
    let (shards, folder) = (Shards::start(Mode::Static, Flavor::main(), 2), tempfile::tempdir().unwrap());
    let (port, _reservation) = reserved_port();
    let admin = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let setup = replaceable(&shards, folder.path()).set("admin", admin);
    let mut weft = setup.clone().start();
    assert_eq!(std::fs::metadata(folder.path().join("next")).unwrap().permissions().mode() & 0o777, 0o600);
    let (address, unix, stop) = (weft.address(), folder.path().join("clients"), AtomicBool::new(false));
    let counts: [AtomicU32; 5] = Default::default();
    thread::scope(|scope| {
        for (number, count) in counts.iter().enumerate() {
            let (unix, stop) = (&unix, &stop);
            let increment = format!("INCR {number}\r\nQUIT\r\n");
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let answered = match number {
                        0 => answer(UnixStream::connect(unix).unwrap(), &increment),
                        1 => answer(TcpStream::connect(admin).unwrap(), "GET /readyz HTTP/1.1\r\nHost: weft\r\nConnection: close\r\n\r\n"),
                        _ => answer(TcpStream::connect(address).unwrap(), &increment),
                    };
                    let expected = match number {
                        1 => "ready\n".to_owned(),
                        _ => format!(":{}\r\n+OK\r\n", count.load(Ordering::Relaxed) + 1),
                    };
                    let answered = answered.unwrap();
                    assert!(answered.ends_with(&expected), "{number}: {answered:?} is not {expected:?}");
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        // Fewer workers take over from more, and more from fewer.
        for workers in [1, 3] {
            let mut busy = weft.client();
            busy.must_ok("MULTI");
            busy.must_queue("SET a 1");
            let mut before = weft.hand_over_to(setup.clone().set("workers", workers));
            let reached: Vec<u32> = counts.iter().map(|count| count.load(Ordering::Relaxed) + 20).collect();
            eventually(PATIENCE, "all clients go on", || {
                assert!(!stop.load(Ordering::Relaxed) && weft.process().exit_status().is_none(), "it does not take over");
                counts.iter().zip(&reached).all(|(count, reached)| count.load(Ordering::Relaxed) >= *reached)
            });
            busy.must_reply("EXEC", Reply::Array(vec![Reply::ok()]));
            drop(busy);
            assert_eq!(before.must_exit().code(), Some(0));
        }
        stop.store(true, Ordering::Relaxed);
    });
    assert_eq!(weft.terminate().code(), Some(0));
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "the last one removes the files");
}

#[test]
fn the_old_weft_answers_a_probe_that_it_has_accepted() {
    let (shards, folder) = (Shards::start(Mode::Static, Flavor::main(), 1), tempfile::tempdir().unwrap());
    let (port, _reservation) = reserved_port();
    let admin = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let setup = replaceable(&shards, folder.path()).set("admin", admin);
    let (mut weft, request) = (setup.clone().start(), "GET /livez HTTP/1.1\r\nHost: weft\r\nConnection: close\r\n\r\n");
    let probe = TcpStream::connect(admin).unwrap();
    // Connections are accepted in their order.
    assert!(answer(TcpStream::connect(admin).unwrap(), request).unwrap().ends_with("alive\n"));
    let mut before = weft.hand_over_to(setup);
    eventually(PATIENCE, "the old one stops", || before.log().contains("stopping"));
    weft.client().must_bulk("PING x", "x");
    assert!(answer(probe, request).unwrap().ends_with("alive\n"));
    assert_eq!(before.must_exit().code(), Some(0));
}

#[test]
fn a_weft_that_cannot_serve_leaves_the_port_to_the_old_one() {
    let (shards, folder) = (Shards::start(Mode::Static, Flavor::main(), 1), tempfile::tempdir().unwrap());
    let setup = replaceable(&shards, folder.path());
    // Where no weft serves, it starts as always.
    UnixListener::bind(folder.path().join("next")).unwrap();
    let mut weft = setup.clone().start();
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let broken = setup.clone().set("admin", taken.local_addr().unwrap());
    for (successor, code) in [(broken, 1), (Weft::setup(&shards), 64)] {
        let before = weft.hand_over_to(successor);
        assert_eq!(weft.process().must_exit().code(), Some(code));
        *weft.process() = before;
        weft.client().must_bulk("PING x", "x");
        assert_eq!(answer(UnixStream::connect(folder.path().join("clients")).unwrap(), "QUIT\r\n").unwrap(), "+OK\r\n");
    }
    let before = weft.hand_over_to(setup);
    assert_eq!({ before }.must_exit().code(), Some(0));
    weft.client().must_bulk("PING x", "x");
}

#[test]
fn of_several_successors_the_last_one_serves() {
    let (shards, folder) = (Shards::start(Mode::Static, Flavor::main(), 1), tempfile::tempdir().unwrap());
    let setup = replaceable(&shards, folder.path());
    let mut weft = setup.clone().start();
    let mut others = [weft.hand_over_to(setup.clone()), weft.hand_over_to(setup)];
    let mut ended = 0;
    eventually(PATIENCE, "one is left", || {
        ended =
            others.iter_mut().chain([weft.process()]).filter_map(|process| process.exit_status()).filter(|status| status.success()).count();
        ended == 2
    });
    Client::connect(weft.address()).must_bulk("PING x", "x");
    drop(others);
}

#[test]
fn a_socket_of_systemd_keeps_clients_waiting_while_no_weft_runs() {
    let (shards, folder) = (Shards::start(Mode::Static, Flavor::main(), 1), tempfile::tempdir().unwrap());
    let path = folder.path().join("clients");
    let (ip, unix) = (TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(), UnixListener::bind(&path).unwrap());
    let address = ip.local_addr().unwrap();
    let by_ip = Weft::setup(&shards).also_listening_on(&address.to_string()).passing(ip.try_clone().unwrap());
    let by_unix = Weft::setup(&shards).also_listening_on(&format!("unix:{}", path.display())).passing(unix.try_clone().unwrap());
    for (setup, is_unix) in [(by_ip, false), (by_unix, true)] {
        let request = "PING\r\nQUIT\r\n";
        let ask = || match is_unix {
            true => answer(UnixStream::connect(&path).unwrap(), request),
            false => answer(TcpStream::connect(address).unwrap(), request),
        };
        thread::scope(|scope| {
            let early = scope.spawn(ask);
            let mut weft = setup.start();
            assert_eq!(early.join().unwrap().unwrap(), "+PONG\r\n+OK\r\n");
            assert_eq!(weft.terminate().code(), Some(0));
            let waiting = scope.spawn(ask);
            weft.start_again();
            assert_eq!(waiting.join().unwrap().unwrap(), "+PONG\r\n+OK\r\n");
        });
    }
    let mut weft = Weft::setup(&shards).passing(ip).begin();
    assert_eq!(weft.process().must_exit().code(), Some(64));
    let expected = format!("listen: systemd listens on {address}, which is not here; name it there, or take it out of the socket unit");
    assert!(weft.process().log().contains(&expected), "{}", weft.process().log());
}

#[test]
fn an_address_in_use_comes_with_the_reason_why_it_was_not_handed_over() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let folder = tempfile::tempdir().unwrap();
    let operator = Operator::with(&format!("topology: {}\nhand_over: {}/next", shards.topology(), folder.path().display()));
    let plain = Weft::start(&shards);
    for option in ["--listen", "--admin"] {
        operator.must_fail(&format!("--config proxy.yaml --take-over {option} {}", plain.address()), "started without this `hand_over`");
    }
    let ready = replaceable(&shards, folder.path()).start();
    operator.must_fail(&format!("--config proxy.yaml --listen {}", ready.address()), "pass --take-over");
    plain.client().must_ok("SET k v");
    ready.client().must_bulk("GET k", "v");
}
