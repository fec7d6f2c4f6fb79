//! Whether a script that `flow` cannot follow may use the reply to a PUBLISH, by its syntax alone.

use super::PUBLISHING;
use super::tree::{Node, NodeId, Tree};

/// False if the script names these commands only in statements like `redis.call('PUBLISH', …)`, and uses no reply to a command that it
/// does not name.
pub(super) fn may_be_counted(tree: &Tree<'_>) -> bool {
    let mut dropped = 0;
    for (id, node) in tree.nodes.iter().enumerate() {
        let Some(command) = command_of(tree, node) else { continue };
        if tree.statement_calls.binary_search(&id).is_ok() {
            dropped += usize::from(is_publishing(&tree.nodes[command]));
        } else if !matches!(tree.nodes[command], Node::String(_)) {
            return true;
        }
    }
    // A script that names none of them can publish only by a name that it computes.
    dropped == 0 || dropped < tree.nodes.iter().filter(|node| is_publishing(node)).count()
}

/// The first argument of `node`, if that is a call of a field `call` or `pcall`.
fn command_of(tree: &Tree<'_>, node: &Node<'_>) -> Option<NodeId> {
    let Node::Call(function, arguments) = node else { return None };
    let Node::Index(_, field) = tree.nodes[*function] else { return None };
    arguments.first().copied().filter(|_| matches!(tree.nodes[field], Node::String(b"call" | b"pcall")))
}

fn is_publishing(node: &Node<'_>) -> bool {
    matches!(node, Node::String(text) if PUBLISHING.iter().any(|name| text.eq_ignore_ascii_case(name.as_bytes())))
}
