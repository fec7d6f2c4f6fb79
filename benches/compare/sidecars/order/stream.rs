//! One connection on which requests arrive at random moments, whatever their replies do. That is how a web server uses its client.

use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::keyspace;
use crate::load::random::Random;

/// The median and the 99th percentile of the latency at the proxy with this `address`, in units of its `round_trip` to the shards.
pub(super) fn latencies(address: SocketAddr, round_trip: Duration) -> Result<[f64; 2]> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let mut replies = BufReader::new(stream.try_clone()?);
    let (departures, departed) = mpsc::channel();
    thread::spawn(move || send(stream, round_trip / ARRIVALS_PER_TRIP, &departures));
    let mut parser = redis::Parser::new();
    let mut trips = Vec::new();
    for _ in 0..WARM_UP + MEASURED {
        let departure: Instant = departed.recv()?;
        parser.parse_value(&mut replies)?.extract_error()?;
        trips.push(departure.elapsed().div_duration_f64(round_trip));
    }
    let measured = &mut trips[WARM_UP..];
    measured.sort_by(f64::total_cmp);
    Ok([measured[MEASURED / 2], measured[MEASURED * 99 / 100]])
}

/// Sends all requests, with gaps that are distributed exponentially around `mean_gap`.
fn send(mut stream: TcpStream, mean_gap: Duration, departures: &Sender<Instant>) -> Result<()> {
    let mut random = Random::new(1);
    let mut due = Instant::now();
    for _ in 0..WARM_UP + MEASURED {
        due += mean_gap.mul_f64(-random.fraction().ln());
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let key = keyspace::key(random.below(super::KEYS as usize) as u32);
        let request = if random.below(10) == 0 { redis::Cmd::set(&key[..], 1) } else { redis::Cmd::get(&key[..]) };
        departures.send(Instant::now())?;
        stream.write_all(&request.get_packed_command())?;
    }
    Ok(())
}

const ARRIVALS_PER_TRIP: u32 = 20;
const WARM_UP: usize = 500;
const MEASURED: usize = 5_000;
