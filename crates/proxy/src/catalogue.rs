//! Asks the shards about commands that weft's table lacks: those of modules, and of newer servers.

use futures::future::{join_all, select_ok};
use weft_redis::command;
use weft_redis::resp::{Proto, Request, Value};
use weft_routing::slot_map::ShardId;
use weft_txn::Shards;

/// Sends `questions` about commands to the shards. A command that none describes stays unknown.
pub(crate) async fn learn_all(shards: &Shards, questions: impl IntoIterator<Item = Request>) {
    let map = shards.upstreams.map();
    let learn = async |question: Request| {
        let answers: Vec<_> = map.ids().map(|shard| Box::pin(description(shards, shard, &question))).collect();
        if !answers.is_empty()
            && let Ok((answer, _)) = select_ok(answers).await
        {
            command::learn(&answer);
        }
    };
    join_all(questions.into_iter().map(learn)).await;
}

/// The answer of `shard` to `question`, if it has the command.
pub(crate) async fn description(shards: &Shards, shard: ShardId, question: &Request) -> Result<Value, ()> {
    let answer = Value::parse(&shards.unless_silent(shard, shards.one_shard(shard, question, 0, Proto::Resp2)).await.map_err(drop)?)
        .map_err(drop)?;
    let has_row = answer.items().is_some_and(|rows| rows.iter().any(|row| row.items().is_some()));
    if has_row { Ok(answer) } else { Err(()) }
}
