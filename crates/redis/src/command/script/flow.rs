//! Finds each call of a command in a script, and what its words may be.
//!
//! This is an abstract interpretation that ignores the order of statements. A variable has every value that anything assigns to it, and
//! a parameter every value that any call passes. Passes over the tree repeat until one adds nothing.
//!
//! The analysis does not follow a value into a table, or into a function that it does not know. Such a value *escapes*, and the analysis
//! assumes the worst of it:
//!
//! | what escapes | consequence |
//! |---|---|
//! | KEYS or ARGV | its elements are unknown |
//! | a function of the script | its parameters are unknown, and its results escape |
//! | `redis`, `redis.call` or `_G` | the script may call anything: there is no result |
//!
//! It relies on one property of servers since Redis 7.0: no script can assign to a global, or to a field of a library.

use super::optional;
use super::tree::{FunctionId, Node, NodeId, Operator, Tree, VariableId};
use super::value::{List, Piece, Value, Values};

/// The values of a list of expressions, or the results of a call.
#[derive(Clone, Debug, Default)]
pub(super) struct Tuple<'a> {
    pub(super) leading: Vec<Values<'a>>,
    /// What each further position may have.
    pub(super) rest: Values<'a>,
}

/// A call of a command.
pub(super) struct Call<'a> {
    pub(super) words: Tuple<'a>,
    /// The script does not make it if one of these elements of ARGV is an empty string.
    pub(super) required_args: Vec<u32>,
    /// Each run makes it, unless the script fails before.
    pub(super) is_unconditional: bool,
    /// The script may use its reply.
    pub(super) is_reply_used: bool,
}

/// Each call of a command. `None` if the script may make others too.
pub(super) fn calls<'a>(tree: &Tree<'a>) -> Option<Vec<Call<'a>>> {
    let mut flow = Flow {
        tree,
        nodes: Vec::new(),
        variables: vec![Values::default(); tree.variables],
        results: vec![Results::default(); tree.parameters.len()],
        escaped_functions: vec![false; tree.parameters.len()],
        escaped_lists: [false; 2],
        has_metatables: tree.nodes.iter().any(|node| matches!(node, Node::Global(b"getmetatable" | b"setmetatable"))),
        calls: Vec::new(),
        has_grown: true,
        steps_left: STEPS_MAX,
    };
    while std::mem::take(&mut flow.has_grown) {
        flow.nodes.clear();
        flow.calls.clear();
        for node in &tree.nodes {
            let results = flow.visit(node)?;
            flow.spend(results.len(), results.len())?;
            flow.nodes.push(results);
        }
    }
    // A script may have changed an ARGV that has escaped.
    let blocks = if flow.escaped_lists[List::Arguments as usize] { Vec::new() } else { optional::blocks(tree) };
    let required_args = |node| blocks.iter().filter(|block| block.nodes.contains(&node)).map(|block| block.argument).collect();
    let call = |(node, words)| {
        let is_unconditional = tree.unconditional_calls.binary_search(&node).is_ok();
        let is_reply_used = tree.statement_calls.binary_search(&node).is_err();
        Call { words, required_args: required_args(node), is_unconditional, is_reply_used }
    };
    Some(flow.calls.into_iter().map(call).collect())
}

impl<'a> Tuple<'a> {
    pub(super) fn at(&self, position: usize) -> &Values<'a> {
        self.leading.get(position).unwrap_or(&self.rest)
    }

    /// How many values all positions have together.
    pub(super) fn size(&self) -> usize {
        self.tail(0).map(|values| values.all().len()).sum()
    }

    /// The values at `position` and behind it.
    fn tail(&self, position: usize) -> impl Iterator<Item = &Values<'a>> {
        self.leading.iter().skip(position).chain([&self.rest])
    }
}

/// What an expression yields. Only a call and `...` have more than a first value.
#[derive(Clone, Default)]
struct Results<'a> {
    first: Values<'a>,
    rest: Values<'a>,
}

impl Results<'_> {
    fn unknown() -> Self {
        Self { first: Value::Unknown.into(), rest: Value::Unknown.into() }
    }

    fn len(&self) -> usize {
        self.first.all().len() + self.rest.all().len()
    }
}

/// Its methods return `None` to give up.
struct Flow<'t, 'a> {
    tree: &'t Tree<'a>,
    /// Of the nodes that this pass has visited.
    nodes: Vec<Results<'a>>,
    variables: Vec<Values<'a>>,
    /// Of each function.
    results: Vec<Results<'a>>,
    escaped_functions: Vec<bool>,
    escaped_lists: [bool; 2],
    /// A metamethod may decide what `..` yields.
    has_metatables: bool,
    calls: Vec<(NodeId, Tuple<'a>)>,
    /// This pass has learnt something, so another one must follow.
    has_grown: bool,
    steps_left: usize,
}

impl<'a> Flow<'_, 'a> {
    fn visit(&mut self, node: &Node<'a>) -> Option<Results<'a>> {
        let mut first = Values::default();
        match node {
            Node::NilOrBoolean | Node::Not(_) | Node::Condition(_) | Node::Return(None, _) => {}
            Node::Integer(number) => first = Value::Integer(*number).into(),
            Node::String(text) if text.len() <= CONSTANT_BYTES_MAX => first = Value::string(Piece::Text(text)).into(),
            Node::String(_) | Node::Other | Node::Unary(_) => first = Value::Unknown.into(),
            Node::Varargs => return Some(Results::unknown()),
            Node::Local(variable) => first = self.variables[*variable].clone(),
            Node::Global(name) => first = global(name)?.into(),
            Node::Function(function) => first = self.function(*function)?.into(),
            Node::Table(items) => {
                self.escape_from(&self.tuple(items), 0)?;
                first = Value::Unknown.into();
            }
            Node::Index(table, key) => first = self.index(&self.first(*table), &self.first(*key))?,
            Node::Call(function, arguments) => return self.call(&self.first(*function), &self.tuple(arguments)),
            Node::Parentheses(inner) => first = self.first(*inner),
            Node::Binary(operator, left, right) => first = self.binary(*operator, self.first(*left), self.first(*right))?,
            Node::Assign(targets, values) => self.assign(targets, &self.tuple(values))?,
            Node::ForIn(variables, values) => {
                let elements = self.iterate(&self.tuple(values))?;
                self.bind(variables.start, &Value::Unknown.into())?;
                for variable in variables.clone().skip(1) {
                    self.bind(variable, &elements)?;
                }
            }
            Node::Return(Some(function), values) => self.return_from(*function, &self.tuple(values))?,
        }
        Some(Results { first, rest: Values::default() })
    }

    fn first(&self, node: NodeId) -> Values<'a> {
        self.nodes[node].first.clone()
    }

    fn tuple(&self, nodes: &[NodeId]) -> Tuple<'a> {
        let rest = nodes.last().map(|last| self.nodes[*last].rest.clone()).unwrap_or_default();
        Tuple { leading: nodes.iter().map(|node| self.first(*node)).collect(), rest }
    }

    fn function(&mut self, function: FunctionId) -> Option<Value<'a>> {
        if self.escaped_functions[function] {
            for parameter in self.tree.parameters[function].clone() {
                self.bind(parameter, &Value::Unknown.into())?;
            }
            let Results { first, rest } = self.results[function].clone();
            self.escape(&first)?;
            self.escape(&rest)?;
        }
        Some(Value::Function(function))
    }

    fn return_from(&mut self, function: FunctionId, values: &Tuple<'a>) -> Option<()> {
        self.spend(self.results[function].len(), values.at(0).all().len())?;
        self.has_grown |= self.results[function].first.merge(values.at(0));
        for further in values.tail(1) {
            self.spend(self.results[function].len(), further.all().len())?;
            self.has_grown |= self.results[function].rest.merge(further);
        }
        Some(())
    }

    fn index(&mut self, tables: &Values<'a>, keys: &Values<'a>) -> Option<Values<'a>> {
        // The key may be stored, or go to a metamethod.
        self.escape(keys)?;
        let mut found = Values::default();
        for table in tables.all() {
            match table {
                Value::Globals => return None,
                Value::Api => {
                    for key in keys.all() {
                        found.insert(member(key.constant()?)?);
                    }
                }
                Value::List(list) if !self.escaped_lists[*list as usize] => {
                    for key in keys.all() {
                        let piece = if let Value::Integer(index) = key { Piece::Element(*list, *index) } else { Piece::Any(*list) };
                        found.insert(Value::string(piece));
                    }
                }
                // Lua raises an error.
                Value::Integer(_) => {}
                _ => _ = found.insert(Value::Unknown),
            }
        }
        Some(found)
    }

    fn binary(&mut self, operator: Operator, mut left: Values<'a>, right: Values<'a>) -> Option<Values<'a>> {
        match operator {
            // Lua calls a metamethod only if both operands have it, and what has not escaped has none.
            Operator::Unequal | Operator::Comparison => Some(Values::default()),
            // It yields its left operand only if that is nil or false.
            Operator::And => Some(right),
            Operator::Or => {
                left.merge(&right);
                Some(left)
            }
            Operator::Concat if !self.has_metatables => {
                let mut joined = Values::default();
                for start in left.all() {
                    for end in right.all() {
                        joined.insert(start.concat(end));
                    }
                }
                Some(joined)
            }
            Operator::Concat | Operator::Arithmetic => {
                self.escape(&left)?;
                self.escape(&right)?;
                Some(Value::Unknown.into())
            }
        }
    }

    fn call(&mut self, functions: &Values<'a>, arguments: &Tuple<'a>) -> Option<Results<'a>> {
        let mut all = Results::default();
        for function in functions.all() {
            let results = self.call_one(function, arguments)?;
            self.spend(all.len(), results.len())?;
            all.first.merge(&results.first);
            all.rest.merge(&results.rest);
        }
        Some(all)
    }

    fn call_one(&mut self, function: &Value<'a>, arguments: &Tuple<'a>) -> Option<Results<'a>> {
        match function {
            Value::Function(function) => {
                let parameters = self.tree.parameters[*function].clone();
                // Further arguments may come back as `...`.
                self.escape_from(arguments, parameters.len())?;
                for (position, parameter) in parameters.enumerate() {
                    self.bind(parameter, arguments.at(position))?;
                }
                return Some(self.results[*function].clone());
            }
            Value::Unpack => {
                let elements = self.index(arguments.at(0), &Value::Unknown.into())?;
                return Some(Results { first: elements.clone(), rest: elements });
            }
            Value::Pairs => {
                let mut rest = arguments.at(0).clone();
                rest.insert(Value::Integer(0));
                return Some(Results { first: Value::Next.into(), rest });
            }
            Value::Call => {
                self.escape_from(arguments, 0)?;
                self.calls.push((self.nodes.len(), arguments.clone()));
            }
            Value::Type => {}
            // The server protects that metatable, and a script that tries to change it must get the server's own error.
            Value::Metatable if arguments.at(0).all() == [Value::Globals] => self.escape_from(arguments, 1)?,
            _ => self.escape_from(arguments, 0)?,
        }
        Some(Results::unknown())
    }

    /// What a loop over `values` gives to its variables behind the first.
    fn iterate(&mut self, values: &Tuple<'a>) -> Option<Values<'a>> {
        if values.at(0).all().iter().all(|function| *function == Value::Next) {
            return self.index(values.at(1), &Value::Unknown.into());
        }
        self.escape_from(values, 0)?;
        Some(Value::Unknown.into())
    }

    fn assign(&mut self, targets: &[NodeId], values: &Tuple<'a>) -> Option<()> {
        for (position, target) in targets.iter().enumerate() {
            match self.tree.nodes[*target] {
                Node::Local(variable) => {
                    self.bind(variable, values.at(position))?;
                    continue;
                }
                // A server raises an error. But in the sandbox some globals are local variables, and this one may be called with `_G`.
                Node::Global(name) if name != b"setmetatable" => {}
                Node::Index(table, _) if self.nodes[table].first.all() == [Value::Api] => {}
                Node::Index(table, _) => self.escape(&self.first(table))?,
                _ => return None,
            }
            self.escape(values.at(position))?;
        }
        Some(())
    }

    fn bind(&mut self, variable: VariableId, values: &Values<'a>) -> Option<()> {
        self.spend(self.variables[variable].all().len() + values.all().len(), values.all().len())?;
        self.has_grown |= self.variables[variable].merge(values);
        Some(())
    }

    fn escape_from(&mut self, tuple: &Tuple<'a>, position: usize) -> Option<()> {
        tuple.tail(position).try_for_each(|values| self.escape(values))
    }

    fn escape(&mut self, values: &Values<'a>) -> Option<()> {
        for value in values.all() {
            let has_escaped = match value {
                Value::Api | Value::Call | Value::Globals => return None,
                Value::List(list) => &mut self.escaped_lists[*list as usize],
                Value::Function(function) => &mut self.escaped_functions[*function],
                _ => continue,
            };
            self.has_grown |= !*has_escaped;
            *has_escaped = true;
        }
        self.spend(values.all().len(), 1)
    }

    /// Pays for comparing each of so many `values` with so many `others`.
    fn spend(&mut self, values: usize, others: usize) -> Option<()> {
        self.steps_left = self.steps_left.checked_sub(values.checked_mul(others)?.max(1))?;
        Some(())
    }
}

/// `None` for a global that brings in code or variables which the tree does not show.
fn global(name: &[u8]) -> Option<Value<'static>> {
    Some(match name {
        b"load" | b"loadstring" | b"loadfile" | b"dofile" | b"require" | b"module" | b"package" => return None,
        b"getfenv" | b"setfenv" | b"newproxy" | b"debug" => return None,
        b"KEYS" => Value::List(List::Keys),
        b"ARGV" => Value::List(List::Arguments),
        b"redis" | b"server" => Value::Api,
        b"_G" => Value::Globals,
        b"unpack" => Value::Unpack,
        b"pairs" | b"ipairs" => Value::Pairs,
        b"type" => Value::Type,
        b"getmetatable" | b"setmetatable" => Value::Metatable,
        _ => Value::Unknown,
    })
}

/// A field of `redis`. `None` for the one that only the sandbox can answer for the script's caller.
fn member(name: &[u8]) -> Option<Value<'static>> {
    match name {
        b"call" | b"pcall" => Some(Value::Call),
        b"acl_check_cmd" => None,
        _ => Some(Value::Unknown),
    }
}

/// Bounds the time and the memory of one analysis, during which its worker serves no client.
const STEPS_MAX: usize = 1_000_000;
/// Bounds what one step compares.
const CONSTANT_BYTES_MAX: usize = 256;
