//! Learns all commands of the shards at once, for users' rules that name commands or categories which weft's table lacks.

use std::rc::Rc;

use futures::future::join_all;
use tokio::time::timeout;
use weft_metrics::Health;
use weft_redis::command;
use weft_redis::resp::{Proto, Request, ServerError, Value};

use super::node::Node;
use super::node::call::call_dedicated;

/// Learns the commands of `nodes`. One that is silent, or does not answer within the time-out of a reply, is left out. Returns whether
/// all have answered.
pub async fn learn_catalogue(nodes: &[Rc<Node>]) -> bool {
    let question = [Request::new(&["COMMAND", "INFO"])];
    let learn = async |node: &Rc<Node>| {
        (node.health() != Health::Silent).then_some(())?;
        // The reply has hundreds of kilobytes, which clients should not wait behind.
        let replies = timeout(node.reply_timeout(), call_dedicated(node, 0, Proto::Resp2, &question, &mut None)).await.ok()?.ok()?;
        let reply = replies.first().filter(|reply| !ServerError::of(reply).is_some_and(ServerError::is_occupied))?;
        command::learn(&Value::parse(reply).ok()?);
        Some(())
    };
    join_all(nodes.iter().map(learn)).await.iter().all(Option::is_some)
}
