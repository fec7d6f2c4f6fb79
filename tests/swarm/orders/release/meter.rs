//! Measures what requests cost with one build of weft.

use std::path::PathBuf;

use weft_redis::resp::Info;

use crate::support::{Client, Flavor, Mode, Shards, Turns, Weft, encode};
use crate::swarm::orders::commands::Command;
use crate::swarm::orders::equivalence::{commands_of, set_up};
use crate::swarm::orders::program::Sample;

/// The commands, also those in scripts, and the bytes in and out are the sums of the shards. The figures after them are from weft's INFO.
pub(super) const FIGURES: [&str; 7] = ["round trips", "commands", "bytes", "hits", "misses", "errors", "two-phase"];

/// A value for each of [`FIGURES`].
pub(super) type Cost = [usize; FIGURES.len()];

/// A weft with shards of its own.
pub(super) struct Meter {
    weft: Weft,
    shards: Shards,
    turns: Turns,
    client: Client,
    at_shards: Vec<Client>,
}

impl Meter {
    pub(super) fn start(mode: Mode, program: PathBuf) -> Self {
        let shards = Shards::start(mode, Flavor::main(), SHARDS);
        let setup = Weft::setup(&shards).of(program).believing_its_map().set("workers", 1).set("transactions.lease_ms", 60_000);
        // The defaults differ, and `make bench` measures the price of that.
        let setup = setup.set("pipeline_order", "all");
        // Otherwise earlier samples would decide whether a command checks the lock set.
        let weft = setup.env("WEFT_WAYS", "gate=on").start();
        set_up(weft.client());
        let at_shards = Vec::from_iter(shards.servers().iter().map(|server| server.client()));
        Self { turns: Turns::connect(&shards, &weft), client: weft.client(), at_shards, weft, shards }
    }

    /// Sends the requests of `sample` in one write. The first `tagged` keys share a hash tag.
    pub(super) fn run(&mut self, sample: &Sample, tagged: usize) -> Cost {
        let name = |key| if key < tagged { format!("{{tag}}{key}") } else { self.shards.key_on(key % SHARDS, &format!("key{key}:")) };
        let keys = Vec::from_iter((0..Sample::KEYS).map(|key| name(key).into_bytes()));
        self.prepare(sample, &keys);

        let mut commands = Vec::from_iter(sample.requests.iter().flat_map(commands_of));
        commands.push(Command::of("ECHO the-end"));
        let requests = encode_all(&commands, &keys);
        let complete = |replies: &[u8]| replies.ends_with(b"the-end\r\n");
        // A new client, because a session adapts to its earlier requests.
        let mut client = self.weft.client();
        client.must_ok("CONFIG RESETSTAT");
        let round_trips = self.turns.count(&mut self.shards, &mut self.weft, &mut client, &requests, complete);
        self.read_cost(round_trips)
    }

    /// Gives the keys their first values, directly at the shards.
    fn prepare(&mut self, sample: &Sample, keys: &[Vec<u8>]) {
        for (index, key) in keys.iter().enumerate() {
            let mut commands = vec![Command::of(&format!("DEL _{index}"))];
            commands.extend(sample.setup.iter().filter(|command| command.keys() == 1 << index).cloned());
            let shard = &mut self.at_shards[self.shards.shard_of(str::from_utf8(key).unwrap())];
            shard.send_raw(encode_all(&commands, keys));
            for _ in &commands {
                shard.receive_frame();
            }
        }
    }

    /// Reads the counters, and subtracts the commands of the measurement itself and each [`REPORT`].
    fn read_cost(&mut self, round_trips: usize) -> Cost {
        let echoes = round_trips * Turns::ECHOES + 1;
        let echo_bytes = encode(&["ECHO", Turns::WORD]).len() + format!("${}\r\n{}\r\n", Turns::WORD.len(), Turns::WORD).len();
        let own_bytes = "+OK\r\n".len() + echoes * echo_bytes + encode(STATISTICS).len();
        let mut commands = 0;
        let mut bytes = 0;
        for shard in &mut self.at_shards {
            // What weft has sent along with its reply counts too.
            shard.must_bulk(&["ECHO", Turns::WORD], Turns::WORD);
            let info = shard.call(STATISTICS).text().unwrap();
            let reports = info_calls(&info);
            shard.send(REPORT);
            let report_bytes = encode(REPORT).len() + shard.receive_frame().len();
            commands += sum(&info, &["total_commands_processed"]) - echoes - reports - 1;
            bytes += sum(&info, &["total_net_input_bytes", "total_net_output_bytes"]).saturating_sub(own_bytes + reports * report_bytes);
        }
        let info = self.client.call("INFO stats weft").text().unwrap();
        [
            round_trips,
            commands,
            bytes,
            sum(&info, &["keyspace_hits"]),
            sum(&info, &["keyspace_misses"]),
            sum(&info, &["total_error_replies"]),
            sum(&info, &["txn_two_phase_committed"]),
        ]
    }
}

fn encode_all(commands: &[Command], keys: &[Vec<u8>]) -> Vec<u8> {
    let encoded = Vec::from_iter(commands.iter().map(|command| encode(&command.spelt(keys, |life| life)[..])));
    encoded.concat()
}

/// The sum of the fields of `info` with these `names`.
fn sum(info: &str, names: &[&str]) -> usize {
    let mut total = 0;
    for name in names {
        let (_, value) = Info::new(info).fields().find(|(field, _)| field == name).unwrap_or_else(|| panic!("INFO lacks {name}"));
        total += value.parse::<usize>().unwrap();
    }
    total
}

fn info_calls(info: &str) -> usize {
    let Some((_, rest)) = info.split_once("cmdstat_info:calls=") else { return 0 };
    rest.split(',').next().unwrap().parse().unwrap()
}

const SHARDS: usize = 3;
const STATISTICS: &str = "INFO stats commandstats";

/// A prepare asks this if the last answer is a tenth of a second old, so the machine's speed decides how often.
const REPORT: &str = "INFO replication";
