//! Counts round trips by letting weft and its shards take turns, each frozen while the other works. So neither the machine's speed nor
//! weft's chores count.

use super::{Client, Shards, Weft};

/// The connections that show when a process has finished its turn. weft must have one worker.
pub(crate) struct Turns {
    at_weft: Client,
    at_shards: Vec<Client>,
}

impl Turns {
    /// How many ECHO commands each shard gets in one turn.
    pub(crate) const ECHOES: usize = 4;
    /// Their argument.
    pub(crate) const WORD: &str = "turn";

    pub(crate) fn connect(shards: &Shards, weft: &Weft) -> Self {
        let at_shards = Vec::from_iter(shards.servers().iter().map(|server| server.client()));
        Self { at_weft: weft.client(), at_shards }
    }

    /// Sends `requests` through `client`, and returns how many turns the shards need until the bytes that it can read are `complete`.
    pub(crate) fn count(
        &mut self,
        shards: &mut Shards,
        weft: &mut Weft,
        client: &mut Client,
        requests: &[u8],
        complete: impl Fn(&[u8]) -> bool,
    ) -> usize {
        for number in 0..self.at_shards.len() {
            shards.server(number).process().pause();
        }
        client.send_raw(requests);
        finish_turn(&mut self.at_weft, WEFT_ECHOES);
        let mut turns = 0;
        while !complete(&unread(client)) {
            assert!(turns < TURNS_MAX, "no reply to {}", requests.escape_ascii());
            turns += 1;
            weft.process().pause();
            for (number, at_shard) in self.at_shards.iter_mut().enumerate() {
                shards.server(number).process().resume();
                finish_turn(at_shard, Self::ECHOES);
                shards.server(number).process().pause();
            }
            weft.process().resume();
            finish_turn(&mut self.at_weft, WEFT_ECHOES);
        }
        for number in 0..self.at_shards.len() {
            shards.server(number).process().resume();
        }
        turns
    }
}

/// Returns when a process has handled all of its input. Each ECHO takes its only event loop round once more.
fn finish_turn(client: &mut Client, echoes: usize) {
    for _ in 0..echoes {
        client.must_bulk(&["ECHO", Turns::WORD], Turns::WORD);
    }
}

/// The bytes that have arrived for `client`. They stay in its socket.
fn unread(client: &Client) -> Vec<u8> {
    let mut bytes = vec![0; 256 * 1024];
    client.stream().set_nonblocking(true).unwrap();
    let length = client.stream().peek(&mut bytes).unwrap_or(0);
    client.stream().set_nonblocking(false).unwrap();
    bytes.truncate(length);
    bytes
}

const WEFT_ECHOES: usize = 16;
const TURNS_MAX: usize = 2_000;
