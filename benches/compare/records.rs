//! weft deletes the records of a transaction over several shards five seconds after its reply. That work must not count for another one.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::bail;

use crate::client::Client;

/// How long weft's records may stay after the last reply.
const RECORDS_END: Duration = Duration::from_secs(60);
const RECORDS_POLL: Duration = Duration::from_millis(50);

/// How many records `shards` have.
pub(crate) fn count(shards: &mut [Client]) -> anyhow::Result<usize> {
    shards.iter_mut().map(|shard| Ok(shard.call_as::<Vec<String>>(&["KEYS", "__weft:*t:*"])?.len())).sum()
}

/// Returns when `shards` have no record left.
pub(crate) fn wait_until_deleted(shards: &mut [Client]) -> anyhow::Result<()> {
    let deadline = Instant::now() + RECORDS_END;
    loop {
        let records = count(shards)?;
        if records == 0 {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("{records} records of transactions are still there");
        }
        thread::sleep(RECORDS_POLL);
    }
}
