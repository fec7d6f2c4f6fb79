//! The containers that `tests/compose/run.sh` has started. Tests reach them through ports that are published on loopback.

use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use super::{Client, PATIENCE, Process, eventually};

/// The name of the Compose project, under `make test-compose`.
pub(crate) fn project() -> Option<String> {
    std::env::var("WEFT_COMPOSE").ok()
}

/// Runs `docker compose` with these words, which must succeed. Returns its output.
#[track_caller]
pub(crate) fn run(words: &str) -> String {
    let (mut command, folder) = (Command::new("docker"), tempfile::tempdir().unwrap());
    command.args(["compose", "--project-name", &project().expect("`make test-compose` runs this test")]).args(words.split(' '));
    let mut process = Process::start(&format!("docker compose {words}"), command, folder.path().join("log"));
    process.must_succeed(3 * PATIENCE);
    process.log()
}

/// The address of a Redis service, as soon as it answers. A restart changes the address.
#[track_caller]
pub(crate) fn node(service: &str) -> SocketAddr {
    published(&format!("{service} 6379"))
}

/// The same for a weft. The first one has the number 1.
#[track_caller]
pub(crate) fn weft(number: usize) -> SocketAddr {
    published(&format!("--index {number} weft 6380"))
}

/// A client of `weft` that has given the password.
#[track_caller]
pub(crate) fn log_in(weft: SocketAddr) -> Client {
    let mut client = Client::connect(weft);
    client.must_ok("AUTH sesame");
    client
}

/// An address for clients that know no password, which weft demands in a container. A relay there logs in at `weft` for each connection,
/// and then passes on all bytes. It lives as long as the process.
pub(super) fn logged_in(weft: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (client, weft) = (client.unwrap(), log_in(weft));
            pass_on(&client, weft.stream());
            pass_on(weft.stream(), &client);
        }
    });
    address
}

fn pass_on(from: &TcpStream, to: &TcpStream) {
    let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().unwrap());
    from.set_read_timeout(None).unwrap();
    to.set_nodelay(true).unwrap();
    std::thread::spawn(move || {
        // The other side sees a broken connection as its end.
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
    });
}

#[track_caller]
fn published(port: &str) -> SocketAddr {
    let said = run(&format!("port {port}"));
    let address = said.lines().find_map(|line| line.parse().ok()).unwrap_or_else(|| panic!("{port} is not published: {said}"));
    eventually(PATIENCE, &format!("{port} answers"), || Client::try_connect(address).is_ok_and(|mut client| client.answers()));
    address
}
