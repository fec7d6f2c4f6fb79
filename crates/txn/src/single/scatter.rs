//! Runs the parts of a split command at their participants, without atomicity between them.
//!
//! Each part first goes on a shared connection, as it would in a client's pipeline. A part that meets a lock or a redirect there is
//! retried by itself.

use bytes::Bytes;
use futures::future::join_all;
use weft_redis::resp::Proto;
use weft_routing::route::Routed;
use weft_shards::upstream::give_way;

use super::sender::Sender;
use crate::outcome::{ExecError, combine_writes};
use crate::wait::Waits;

/// Runs `commands` concurrently, and returns their replies.
///
/// # Errors
/// That of a failed command, inside [`ExecError::PartlyApplied`] if another one has written.
pub async fn scatter(waits: &Waits, commands: Vec<Routed>, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
    let writes = commands.iter().any(Routed::writes);
    let results = scatter_each(waits, commands, proto).await;
    if writes { combine_writes(results) } else { results.into_iter().collect() }
}

/// Runs `commands` concurrently, and returns the result of each. None is cancelled when another fails, because a write in flight would
/// then apply after the client has got its error.
pub async fn scatter_each(waits: &Waits, commands: Vec<Routed>, proto: Proto) -> Vec<Result<Bytes, ExecError>> {
    let mut enqueued = Vec::with_capacity(commands.len());
    for command in &commands {
        give_way().await;
        let target = waits.shards.target_at(command.place);
        enqueued.push(target.and_then(|target| Sender::new(&waits.shards, &target, proto).enqueue(command)));
    }
    let mut results = Vec::with_capacity(commands.len());
    let mut retries = Vec::new();
    let mut has_failed = false;
    for (command, enqueued) in commands.into_iter().zip(enqueued) {
        let result = match enqueued {
            Some(enqueued) => enqueued.result().await,
            None => None,
        };
        match &result {
            Some(result) => has_failed |= result.is_err(),
            None => retries.push((results.len(), command)),
        }
        results.push(result.unwrap_or(Err(ExecError::Unreachable)));
    }
    // Once a shard is unreachable, the client gets its reply at once, and does not wait for the locks of other parts.
    if !has_failed {
        let retries = retries.into_iter().map(async |(index, command)| (index, super::command(waits, command, proto, true).await));
        for (index, result) in join_all(retries).await {
            results[index] = result;
        }
    }
    results
}
