//! Finds the blocks that a script runs only for an optional argument, as in `if ARGV[3] ~= '' then … end`.
//!
//! Clients send an empty string for an argument that they leave out, also for the name of a key. Without this module, that name would count
//! as a foreign key. `flow` cannot tell that such a test fails, because it ignores that a variable may be nil. So this module follows only
//! variables that get their value from exactly one expression.

use std::ops::Range;

use super::tree::{Node, NodeId, Operator, Tree};

/// A block that does not run if an element of ARGV is empty.
pub(super) struct Block {
    pub(super) nodes: Range<NodeId>,
    /// The index of that element, from 1.
    pub(super) argument: u32,
}

/// The first such blocks of a script that does not change ARGV.
pub(super) fn blocks(tree: &Tree<'_>) -> Vec<Block> {
    let definitions = definitions(tree);
    let block = |(condition, nodes): &(NodeId, Range<NodeId>)| {
        let Node::Condition(test) = tree.nodes[*condition] else { return None };
        let Node::Binary(Operator::Unequal, left, right) = resolve(tree, &definitions, test) else { return None };
        let Node::Index(list, index) = resolve(tree, &definitions, *left) else { return None };
        let [Node::Global(b"ARGV"), Node::Integer(argument), Node::String(b"")] = [list, index, right].map(|node| &tree.nodes[*node])
        else {
            return None;
        };
        Some(Block { nodes: nodes.clone(), argument: *argument })
    };
    tree.branches.iter().filter_map(block).take(BLOCKS_MAX).collect()
}

/// The expression that `node` stands for, behind parentheses and variables.
fn resolve<'t, 'a>(tree: &'t Tree<'a>, definitions: &[Option<NodeId>], mut node: NodeId) -> &'t Node<'a> {
    for _ in 0..ALIASES_MAX {
        node = match tree.nodes[node] {
            Node::Parentheses(inner) => inner,
            Node::Local(variable) if let Some(value) = definitions[variable] => value,
            _ => break,
        };
    }
    &tree.nodes[node]
}

/// For each variable that nothing assigns to, the value of its declaration, or its argument in the only call of its function.
fn definitions(tree: &Tree<'_>) -> Vec<Option<NodeId>> {
    let mut definitions = vec![None; tree.variables];
    let mut bindings = vec![0_u32; tree.variables];
    let mut mentions = vec![0_u32; tree.variables];
    for parameter in tree.parameters.iter().cloned().flatten() {
        bindings[parameter] += 1;
    }
    for node in &tree.nodes {
        match node {
            Node::Local(variable) => mentions[*variable] += 1,
            Node::ForIn(variables, _) => bindings[variables.clone()].fill(1),
            Node::Assign(targets, values) => {
                for (position, target) in targets.iter().enumerate() {
                    let Node::Local(variable) = tree.nodes[*target] else { continue };
                    bindings[variable] += 1;
                    definitions[variable] = values.get(position).copied().filter(|_| bindings[variable] == 1);
                }
            }
            _ => {}
        }
    }
    let mut passed = Vec::new();
    for node in &tree.nodes {
        // The two mentions are the function's declaration and this call.
        if let Node::Call(callee, arguments) = node
            && let Node::Local(name) = tree.nodes[*callee]
            && mentions[name] == 2
            && let Some(Node::Function(function)) = definitions[name].map(|value| &tree.nodes[value])
        {
            passed.extend(tree.parameters[*function].clone().zip(arguments));
        }
    }
    for (parameter, argument) in passed {
        if bindings[parameter] == 1 {
            definitions[parameter] = Some(*argument);
        }
    }
    definitions
}

/// Bounds what the check of one call costs.
const BLOCKS_MAX: usize = 16;

/// A function that calls itself may define a parameter by that same parameter.
const ALIASES_MAX: usize = 8;
