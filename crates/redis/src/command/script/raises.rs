//! Finds out whether a script raises only strings as errors.

use super::tree::{Node, NodeId, Operator, Tree};

/// Whether the script may pass a table to `error`. It must not reach its globals through `_G`, or compile code.
pub(super) fn may_raise_table(tree: &Tree<'_>) -> bool {
    let count = |name: &[u8]| tree.nodes.iter().filter(|node| **node == Node::Global(name)).count();
    let mentions = count(b"error");
    // With a metamethod, `..` and `tostring` can yield anything.
    if mentions > 0 && count(b"setmetatable") > 0 {
        return true;
    }
    let calls_with_text = tree.nodes.iter().filter(|node| raises_text(tree, node)).count();
    calls_with_text < mentions
}

/// Whether `node` calls `error` with a string or a number.
fn raises_text(tree: &Tree<'_>, node: &Node<'_>) -> bool {
    let Node::Call(function, arguments) = node else { return false };
    tree.nodes[*function] == Node::Global(b"error") && arguments.first().is_some_and(|first| is_text(tree, *first))
}

fn is_text(tree: &Tree<'_>, expression: NodeId) -> bool {
    match tree.nodes[expression] {
        Node::String(_) | Node::Integer(_) | Node::Other | Node::Binary(Operator::Concat, ..) => true,
        Node::Call(function, _) => returns_text(tree, function),
        _ => false,
    }
}

fn returns_text(tree: &Tree<'_>, function: NodeId) -> bool {
    match tree.nodes[function] {
        Node::Global(b"tostring") => true,
        Node::Index(table, key) => tree.nodes[table] == Node::Global(b"string") && tree.nodes[key] == Node::String(b"format"),
        _ => false,
    }
}
