//! Tokens that expire: open connections to the shards send AUTH again when the password file changes.
//!
//! A relay before each real server imitates a managed service. It notes the token that each connection has sent last, and cuts those whose
//! token has expired.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use tempfile::TempDir;

use crate::support::{Client, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Weft, decode, eventually};

/// An open connection through a relay.
struct Line {
    client: Arc<TcpStream>,
    token: String,
    /// A client would notice its loss.
    has_state: bool,
}

type Lines = Arc<Mutex<Vec<Line>>>;

fn relay(server: SocketAddr, lines: &Lines) -> SocketAddr {
    let (listener, lines) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::clone(lines));
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for client in listener.incoming().flatten().map(Arc::new) {
            let Ok(server) = TcpStream::connect(server).map(Arc::new) else { return };
            let (lines, from, to) = (Arc::clone(&lines), Arc::clone(&server), Arc::clone(&client));
            [&client, &server].iter().for_each(|stream| _ = stream.set_nodelay(true));
            thread::spawn(move || std::io::copy(&mut &*from, &mut &*to));
            thread::spawn(move || pass_requests(&client, &server, &lines));
        }
    });
    address
}

fn pass_requests(client: &Arc<TcpStream>, mut server: &TcpStream, lines: &Lines) {
    lines.lock().unwrap().push(Line { client: Arc::clone(client), token: String::new(), has_state: false });
    let (mut input, mut chunk) = (Vec::new(), vec![0; 1 << 16]);
    while let Ok(len @ 1..) = (&**client).read(&mut chunk)
        && server.write_all(&chunk[..len]).is_ok()
    {
        input.extend_from_slice(&chunk[..len]);
        while let Some((request, len)) = decode(&input) {
            input.drain(..len);
            let (words, mut lines) = (request.items().unwrap(), lines.lock().unwrap());
            let line = lines.iter_mut().find(|line| Arc::ptr_eq(&line.client, client)).unwrap();
            match &*words[0].text().unwrap() {
                "AUTH" => line.token = words.last().unwrap().text().unwrap(),
                "SUBSCRIBE" | "MONITOR" | "WATCH" | "GET" => line.has_state = true,
                _ => line.has_state |= words.contains(&"TRACKING".into()),
            }
        }
    }
    lines.lock().unwrap().retain(|line| !Arc::ptr_eq(&line.client, client));
    let _ = server.shutdown(Shutdown::Both);
}

/// A weft before two shards that take tokens.
struct Service {
    weft: Weft,
    shards: Shards,
    lines: Lines,
    folder: TempDir,
    _fronts: Vec<FaultProxy>,
}

impl Service {
    fn start(mode: Mode, flavor: Flavor, options: &[&str]) -> Self {
        let (mut shards, lines, folder) = (Shards::start_with(mode, flavor, 2, options), Lines::default(), tempfile::tempdir().unwrap());
        let fronts: Vec<_> = shards.servers().iter().map(|server| FaultProxy::start(relay(server.address(), &lines))).collect();
        shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER app on >first ~* &* +@all"));
        if mode == Mode::Cluster {
            shards.announce(&fronts);
        }
        let file = folder.path().join("token");
        std::fs::write(&file, "first").unwrap();
        let setup = fronts.iter().zip(shards.servers()).fold(Weft::setup(&shards), |setup, (front, server)| setup.through(front, server));
        let setup = setup.also_seeded_by(fronts[1].address()).set("upstream.idle_timeout_ms", 600_000);
        let weft = setup.set("upstream.username", "app").set("upstream.password_file", file.display()).start();
        Self { weft, shards, lines, folder, _fronts: fronts }
    }

    fn accept(&self, token: &str) {
        self.shards.servers().iter().for_each(|server| server.client().must_ok(&format!("ACL SETUSER app >{token}")));
    }

    fn write(&self, token: &str) {
        std::fs::write(self.folder.path().join("next"), token).unwrap();
        std::fs::rename(self.folder.path().join("next"), self.folder.path().join("token")).unwrap();
    }

    /// Does `work` until every connection has sent `token`. Then cuts those with other tokens.
    fn expire_all_but(&self, token: &str, mut work: impl FnMut()) {
        eventually(PATIENCE, "every connection sends the token", || {
            work();
            self.lines.lock().unwrap().iter().all(|line| line.token == token)
        });
        for line in self.lines.lock().unwrap().iter().filter(|line| !["", token].contains(&&*line.token)) {
            let _ = line.client.shutdown(Shutdown::Both);
        }
    }

    fn with_state(&self) -> Vec<Arc<TcpStream>> {
        self.lines.lock().unwrap().iter().filter(|line| line.has_state).map(|line| Arc::clone(&line.client)).collect()
    }
}

/// Lets `rotate` change the token while clients of every kind are connected. It gets the work of one that is busy meanwhile.
fn clients_notice_nothing(service: &Service, rotate: impl FnOnce(&mut dyn FnMut())) {
    let [mut busy, mut watcher, mut subscriber, mut blocked, mut monitor] = [(); 5].map(|()| service.weft.client());
    let ([one, other], mut cache) = ([0, 1].map(|shard| service.shards.key_on(shard, "k")), service.weft.client_resp3());
    watcher.must_ok("WATCH watched");
    subscriber.call("SUBSCRIBE news");
    blocked.send("BLPOP jobs 0");
    cache.must_ok("CLIENT TRACKING ON");
    cache.call("GET cached");
    monitor.must_ok("MONITOR");
    let mut round = 0;
    let mut work = || {
        round += 1;
        let text = round.to_string();
        busy.must_int("INCR count", round);
        busy.must_ok(&format!("MSET {one} {round} {other} {round}"));
        busy.must_bulk(&format!("GET {one}"), &text);
        busy.must_ok(&format!("WATCH {other}"));
        must_exec(&mut busy, &other);
        busy.must_int(&format!("PUBLISH news {round}"), 1);
        assert_eq!(subscriber.receive(), Reply::array(["message", "news", &text]));
    };
    (0..40).for_each(|_| work());
    let before = service.with_state();
    rotate(&mut work);
    work();
    let after = service.with_state();
    assert!(before.iter().all(|line| after.iter().any(|other| Arc::ptr_eq(line, other))), "a connection was closed");
    must_exec(&mut watcher, "watched");
    busy.must_int("RPUSH jobs job", 1);
    assert_eq!(blocked.receive(), Reply::array(["jobs", "job"]));
    busy.must_ok(&["EVAL", "return redis.call('SET', KEYS[1], 'v')", "1", "cached"]);
    cache.must_receive(">2\r\n$10\r\ninvalidate\r\n*1\r\n$6\r\ncached\r\n");
    while !monitor.receive().text().unwrap().contains("lua] \"SET\" \"cached\"") {}
}

fn must_exec(client: &mut Client, key: &str) {
    client.must_ok("MULTI");
    client.must_queue(&format!("SET {key} v"));
    client.must_reply("EXEC", Reply::array([Reply::ok()]));
}

#[test]
fn open_connections_of_every_kind_send_a_new_token() {
    for (mode, flavor) in [(Mode::Static, Flavor::main()), (Mode::Cluster, Flavor::Valkey)] {
        let service = Service::start(mode, flavor, &[]);
        clients_notice_nothing(&service, |work| {
            let long = "t".repeat(4000);
            for (token, is_busy) in [("second", true), (&long, false)] {
                service.accept(token);
                service.write(token);
                service.expire_all_but(token, || {
                    if is_busy {
                        work()
                    }
                });
            }
        });
    }
}

#[test]
fn a_refused_token_ends_no_connection_and_is_sent_again() {
    let mut service = Service::start(Mode::Static, Flavor::Valkey, &[]);
    let mut client = service.weft.client();
    client.must_nil("GET k");
    clients_notice_nothing(&service, |work| {
        service.write("premature");
        // No connection can be made now, so the client asks only what needs none.
        service.expire_all_but("premature", || client.must_nil("GET k"));
        service.lines.lock().unwrap().iter_mut().filter(|line| line.has_state).for_each(|line| line.token.clear());
        service.expire_all_but("premature", || client.must_nil("GET k"));
        service.accept("premature");
        work();
    });
    let log = service.weft.process().log();
    assert!(log.matches("refuses the new password").count() == 1 && !log.contains("premature"), "{log}");
}

/// Redis 8 does not answer a wrong password behind other requests.
#[test]
fn a_refused_token_in_a_pipeline_shifts_no_reply() {
    let service = Service::start(Mode::Static, Flavor::Redis8, &[]);
    let (mut client, key) = (service.weft.client(), service.shards.key_on(0, "k"));
    client.must_ok(&["SET", &key, "value"]);
    client.must_bulk(&["GET", &key], "value");
    // The server then reads the GET and the AUTH behind it at once.
    service.shards.servers()[0].client().must_ok("CLIENT PAUSE 3000");
    client.send(&["GET", &key]);
    service.write("wrong");
    assert_eq!(client.receive(), "value".into());
    service.accept("wrong");
    service.expire_all_but("wrong", || {
        client.must_int(&["STRLEN", &key], 5);
        client.must_bulk(&["GET", &key], "value");
    });
}

#[test]
fn a_subscriber_goes_on_before_servers_without_resp3() {
    let service = Service::start(Mode::Static, Flavor::main(), &["--rename-command", "HELLO", ""]);
    let mut subscriber = service.weft.client();
    subscriber.call("SUBSCRIBE news");
    service.accept("second");
    service.write("second");
    service.expire_all_but("second", || {});
    subscriber.call("SUBSCRIBE more");
    service.weft.client().must_int("PUBLISH news text", 1);
    assert_eq!(subscriber.receive(), Reply::array(["message", "news", "text"]));
}
