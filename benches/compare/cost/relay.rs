//! A relay between weft and a shard. It makes the same commands lead to the same sequence of events every time.
//!
//! The work that weft does for a reply depends on what else has arrived when weft reads. Two replies that weft reads together cost less
//! than two that each wake it. The scheduler decides which of these happens, and the machine's load influences the scheduler.
//!
//! So the relay passes weft's bytes on only when both ends sleep, and then passes on all that has arrived. It passes the shards' replies on
//! piece by piece, each after weft has handled the previous one.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_micros(20);
/// The buffer size: more than any message in these runs.
const CHUNK_BYTES: usize = 64 * 1024;

/// The id of a process that may sleep. 0 means no process, which counts as asleep.
pub(super) type Process = Arc<AtomicU32>;

/// The lock that a relay thread holds while it wakes weft.
pub(super) type Turn = Arc<Mutex<()>>;

/// Accepts weft's connections to `shard` until this program ends. Returns the address that the relay listens on.
pub(super) fn start(weft: &Process, shard: SocketAddr, shard_process: u32, turn: &Turn) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let ends = [Arc::clone(weft), Arc::new(AtomicU32::new(shard_process))];
    let turn = Arc::clone(turn);
    thread::spawn(move || {
        for near in listener.incoming() {
            // weft notices an error by itself, because the connection ends.
            let _ = near.and_then(|near| connect(near, shard, &ends, &turn));
        }
    });
    Ok(address)
}

/// Waits until `process` sleeps.
pub(super) fn wait_until_asleep(process: &AtomicU32) {
    let begun = Instant::now();
    while !is_asleep(process.load(Ordering::Relaxed)) {
        // On a busy machine, frequent polls would take the CPU from that process.
        thread::sleep(POLL.max(begun.elapsed() / 4));
    }
}

fn connect(near: TcpStream, shard: SocketAddr, ends: &[Process; 2], turn: &Turn) -> std::io::Result<()> {
    let far = TcpStream::connect(shard)?;
    for stream in [&near, &far] {
        stream.set_nodelay(true)?;
    }
    let (back, forth) = ((far.try_clone()?, near.try_clone()?), (near, far));
    let (ends_back, ends_forth, turn) = (ends.clone(), ends.clone(), Arc::clone(turn));
    thread::spawn(move || pass_on(forth.0, forth.1, &ends_forth, None));
    thread::spawn(move || pass_on(back.0, back.1, &ends_back, Some(&turn)));
    Ok(())
}

/// Passes bytes on until either end closes.
fn pass_on(mut from: TcpStream, mut to: TcpStream, ends: &[Process; 2], turn: Option<&Turn>) {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(length @ 1..) = from.read(&mut chunk) {
        let _turn = turn.map(|turn| turn.lock().unwrap_or_else(PoisonError::into_inner));
        ends.iter().for_each(|end| wait_until_asleep(end));
        let rest = rest_of(&mut from, &mut chunk[length..]);
        if to.write_all(&chunk[..length + rest]).is_err() {
            break;
        }
    }
    // The peer may have closed its end already, so errors do not matter.
    let _ = to.shutdown(Shutdown::Both);
    let _ = from.shutdown(Shutdown::Both);
}

/// Reads what has arrived meanwhile. The socket is non-blocking for that time, also for the thread that writes to it. That thread writes
/// little, to a reader that keeps up, so the socket's buffer is never full.
fn rest_of(from: &mut TcpStream, chunk: &mut [u8]) -> usize {
    let mut length = 0;
    if from.set_nonblocking(true).is_ok() {
        loop {
            match from.read(&mut chunk[length..]) {
                Ok(more @ 1..) => length += more,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => break,
            }
        }
    }
    let _ = from.set_nonblocking(false);
    length
}

/// Whether all threads of `process` sleep. A process that has ended counts as asleep.
fn is_asleep(process: u32) -> bool {
    let Ok(threads) = fs::read_dir(Path::new("/proc").join(process.to_string()).join("task")) else { return true };
    threads.flatten().all(|thread| fs::read_to_string(thread.path().join("stat")).map_or(true, |stat| sleeps(&stat)))
}

/// The state follows the command's name. That name is in parentheses and may itself contain parentheses.
fn sleeps(stat: &str) -> bool {
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['S', 'Z', 'X']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_is_found_behind_a_hostile_name() {
        assert!(sleeps("7712 (a) R) S 7692 7712"));
        assert!(!sleeps("7712 (a) S) R 7692 7712"));
    }

    #[test]
    fn this_process_does_not_sleep_while_it_looks() {
        assert!(!is_asleep(std::process::id()));
        assert!(is_asleep(0));
    }

    #[test]
    fn bytes_pass_both_ways_and_the_end_too() -> anyhow::Result<()> {
        let shard = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let nobody = Arc::new(AtomicU32::new(0));
        let mut near = TcpStream::connect(start(&nobody, shard.local_addr()?, 0, &Turn::default())?)?;
        let (mut far, _) = shard.accept()?;
        let mut bytes = [0; 4];
        near.write_all(b"ping")?;
        far.read_exact(&mut bytes)?;
        assert_eq!(&bytes, b"ping");
        far.write_all(b"pong")?;
        near.read_exact(&mut bytes)?;
        assert_eq!(&bytes, b"pong");
        drop(far);
        assert_eq!(near.read(&mut bytes)?, 0);
        Ok(())
    }

    #[test]
    fn nothing_is_passed_on_to_whoever_is_awake() -> anyhow::Result<()> {
        let shard = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let weft = Arc::new(AtomicU32::new(0));
        let mut near = TcpStream::connect(start(&weft, shard.local_addr()?, 0, &Turn::default())?)?;
        let (mut far, _) = shard.accept()?;
        // This process is awake while this thread checks it.
        weft.store(std::process::id(), Ordering::Relaxed);
        near.write_all(b"one")?;
        far.set_nonblocking(true)?;
        let end = Instant::now() + Duration::from_millis(30);
        while Instant::now() < end {
            assert_eq!(far.read(&mut [0; 8]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
        }
        near.write_all(b"two")?;
        weft.store(0, Ordering::Relaxed);
        far.set_nonblocking(false)?;
        let mut bytes = [0; 6];
        far.read_exact(&mut bytes)?;
        assert_eq!(&bytes, b"onetwo");
        Ok(())
    }
}
