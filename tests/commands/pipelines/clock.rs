//! Each call of a script reads a time of its own, although newer servers stop their clock during a MULTI.

use std::collections::BTreeSet;

use super::{ORDERS, pipeline, send, setup};
use crate::support::{Flavor, Mode, Reply, Shards};

/// Ways to read the clock. `@` stands for the key.
const CALLS: [&str; 6] = [
    "EVAL redis.call('INCR',KEYS[1])return(redis.call('TIME')) 1 @",
    "EVAL_RO return(redis.pcall('time')) 1 @",
    "EVAL return(redis.call(ARGV[1])) 1 @ Time",
    "EVAL return(redis.call(ARGV[1]:reverse())) 1 @ EMIT",
    "EVAL return{redis.call('INFO','server'):match('server_time_usec:(%d+)')} 1 @",
    "MULTI; EVAL return(redis.call('TIME')) 1 @; EXEC",
];

const CALL_COUNT: usize = 24;

fn distinct_times(replies: &[Reply]) -> usize {
    let times = replies.iter().filter(|reply| matches!(reply, Reply::Array(_)));
    BTreeSet::from_iter(times.map(|time| format!("{time:?}"))).len()
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn scripts_of_different_clients_read_different_times() {
    let shards = Shards::fixed(Flavor::Redis8, 2);
    let mut weft = setup(&shards, "all").start();
    let mut clients = Vec::from_iter((0..CALL_COUNT).map(|_| weft.client()));
    for call in CALLS {
        for client in &mut clients {
            pipeline(client, [call.to_owned()]);
        }
        // When weft resumes, it finds all calls at once.
        weft.process().pause();
        let counts = Vec::from_iter(clients.iter_mut().map(|client| send(client, [call.to_owned()])));
        weft.process().resume();
        let mut replies = Vec::new();
        for (client, count) in clients.iter_mut().zip(counts) {
            replies.extend((0..count).map(|_| client.receive()));
        }
        assert_eq!(distinct_times(&replies), CALL_COUNT, "{call}: {replies:?}");
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn scripts_of_a_pipeline_read_different_times() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::Redis8, 2);
        let same_key = vec![shards.key_on(0, "k"); CALL_COUNT];
        let own_keys = Vec::from_iter((0..CALL_COUNT).map(|number| shards.key_on(0, &format!("k{number}-"))));
        // With a write to another shard behind each call, the pipeline holds its keys.
        let write = format!("; INCR {}", shards.key_on(1, "k"));
        for order in ORDERS {
            let weft = setup(&shards, order).start();
            let mut client = weft.client();
            for call in CALLS {
                for (keys, behind) in [(&same_key, ""), (&own_keys, ""), (&same_key, &write), (&own_keys, &write)] {
                    let replies = pipeline(&mut client, keys.iter().map(|key| call.replace('@', key) + behind));
                    assert_eq!(distinct_times(&replies), CALL_COUNT, "{mode:?}, {order}, {call}{behind}: {replies:?}");
                }
            }
        }
    }
}
