//! channels_redis, unchanged, through two proxies before independent shards. It is the channel layer of Django applications.
//!
//! Sending to a group is one script over a key for each of its channels. Receiving is a script and a blocking pop. This script declares no
//! keys at all, and restores the messages of a receiver that died. Flushing is a script over the result of KEYS. The preset
//! `channels_redis` keeps all of these keys on one shard.

use std::time::Duration;

use crate::support::{Flavor, Process, Shards, Weft, in_tests, venv};

/// Far longer than the program ever waits.
const PATIENCE: Duration = Duration::from_secs(180);

#[test]
fn every_message_arrives_once_with_the_preset() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let proxies = [0, 1].map(|_| Weft::setup(&shards).set("affinity", "[channels_redis]").start());
    let folder = tempfile::tempdir().unwrap();
    let mut command = venv("python");
    command.arg(in_tests("libraries/channels_redis/drive.py")).args(proxies.each_ref().map(|weft| weft.address().port().to_string()));
    Process::start("drive.py", command, folder.path().join("log")).must_succeed(PATIENCE);
    assert_eq!(shards.client_keys(), []);
}
