//! The syntax tree of a script, by the grammar and the scopes of Lua 5.1 (`lparser.c`).
//!
//! The nodes lie in one vector, each behind its children. So neither a walk nor the drop recurses, however long a chain of operators is.
//! Only the parser does, up to [`DEPTH_MAX`]. Each name is resolved to its variable. Blocks get no nodes, because the analysis assumes
//! that statements may run in any order.
//!
//! A general parser such as `full_moon` would not spare much of this file. Scripts are bytes and need not be UTF-8, a proof needs the very
//! tokens of Lua 5.1, and the bounds and the scopes would each take a further pass. It would also lengthen every first build.

use std::iter::Peekable;
use std::ops::Range;

use super::lexer::{Kind, Token, tokens};

/// Positions in [`Tree::nodes`], among the local variables, and in [`Tree::parameters`].
pub(super) type NodeId = usize;
pub(super) type VariableId = usize;
pub(super) type FunctionId = usize;

#[derive(Debug, Default)]
pub(super) struct Tree<'a> {
    pub(super) nodes: Vec<Node<'a>>,
    /// How many local variables there are.
    pub(super) variables: usize,
    /// Of each function.
    pub(super) parameters: Vec<Range<VariableId>>,
    /// The condition of each `if` and `elseif`, with the nodes of its block.
    pub(super) branches: Vec<(NodeId, Range<NodeId>)>,
    /// It has a loop other than `for`, or one with `break`, `return`, or a condition on a variable from before the loop.
    pub(super) may_stop_early: bool,
    /// The calls that each run makes unless it fails, in order. They are in no block, and no `return`, `error` or `assert` precedes them.
    pub(super) unconditional_calls: Vec<NodeId>,
    /// The calls that are statements, so that their results are dropped, in order.
    pub(super) statement_calls: Vec<NodeId>,
}

/// An expression or a statement.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Node<'a> {
    NilOrBoolean,
    Integer(u32),
    String(&'a [u8]),
    /// Any other number or string, or a value that Lua supplies.
    Other,
    Varargs,
    Local(VariableId),
    Global(&'a [u8]),
    Function(FunctionId),
    /// The keys and values of a constructor.
    Table(Vec<NodeId>),
    /// A table and a key.
    Index(NodeId, NodeId),
    /// A function and its arguments. The object of a method is the first of these.
    Call(NodeId, Vec<NodeId>),
    Parentheses(NodeId),
    Not(NodeId),
    /// `-` or `#`.
    Unary(NodeId),
    Binary(Operator, NodeId, NodeId),
    /// Targets and values, also of a declaration.
    Assign(Vec<NodeId>, Vec<NodeId>),
    ForIn(Range<VariableId>, Vec<NodeId>),
    /// The expression decides whether a block runs.
    Condition(NodeId),
    /// From a function, or from the script.
    Return(Option<FunctionId>, Vec<NodeId>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operator {
    Or,
    And,
    Unequal,
    /// Any other comparison.
    Comparison,
    Concat,
    Arithmetic,
}

impl<'a> Tree<'a> {
    /// `None` if `code` is not Lua, or exceeds a bound.
    pub(super) fn parse(code: &'a [u8]) -> Option<Self> {
        if code.len() > BYTES_MAX {
            return None;
        }
        let tokens = tokens(code).filter(|token| !token.is_blank()).peekable();
        let mut parser = Parser {
            tokens,
            tree: Self::default(),
            scope: Vec::new(),
            function: None,
            first_in_loop: None,
            depth: 0,
            nesting: 0,
            may_have_ended: false,
        };
        parser.statements()?;
        parser.tokens.next().is_none().then_some(parser.tree)
    }
}

struct Parser<'a, T: Iterator> {
    tokens: Peekable<T>,
    tree: Tree<'a>,
    /// The visible variables, the innermost last.
    scope: Vec<(&'a [u8], VariableId)>,
    function: Option<FunctionId>,
    /// The first variable of the innermost `for` loop.
    first_in_loop: Option<VariableId>,
    depth: usize,
    /// How many blocks, `if` statements and right operands of `and` or `or` enclose this point. The script itself is the first block.
    nesting: usize,
    /// The script may end on purpose before this point.
    may_have_ended: bool,
}

impl<'a, T: Iterator<Item = Token<'a>>> Parser<'a, T> {
    fn block(&mut self) -> Option<()> {
        let outer = self.scope.len();
        self.statements()?;
        self.scope.truncate(outer);
        Some(())
    }

    /// The statements up to the end of a block. Their variables stay visible.
    fn statements(&mut self) -> Option<()> {
        self.descend()?;
        self.nesting += 1;
        while !self.is_at_block_end() {
            self.statement()?;
            self.accept(b";");
        }
        self.nesting -= 1;
        self.depth -= 1;
        Some(())
    }

    fn statement(&mut self) -> Option<()> {
        let Some(keyword) = self.tokens.next_if(|token| token.kind == Kind::Keyword) else { return self.call_or_assignment() };
        let leaves_loop = self.first_in_loop.is_some() && matches!(keyword.text, b"break" | b"return");
        self.tree.may_stop_early |= leaves_loop || matches!(keyword.text, b"while" | b"repeat");
        match keyword.text {
            b"break" => Some(()),
            b"do" => {
                self.block()?;
                self.require(b"end")
            }
            b"while" => {
                self.condition()?;
                self.loop_body()
            }
            b"repeat" => {
                let outer = self.scope.len();
                self.statements()?;
                self.require(b"until")?;
                self.condition()?;
                self.scope.truncate(outer);
                Some(())
            }
            b"if" => self.branches(),
            b"for" => self.for_loop(),
            b"function" => self.named_function(),
            b"local" => self.declaration(),
            b"return" => {
                let values = if self.is_at_block_end() || self.peek() == b";" { Vec::new() } else { self.expressions()? };
                self.may_have_ended |= self.function.is_none();
                self.add(Node::Return(self.function, values)).map(drop)
            }
            _ => None,
        }
    }

    fn branches(&mut self) -> Option<()> {
        let mut condition = self.condition()?;
        self.nesting += 1;
        loop {
            self.require(b"then")?;
            self.block()?;
            self.tree.branches.push((condition, condition + 1..self.tree.nodes.len()));
            if !self.accept(b"elseif") {
                break;
            }
            condition = self.condition()?;
        }
        if self.accept(b"else") {
            self.block()?;
        }
        self.nesting -= 1;
        self.require(b"end")
    }

    fn condition(&mut self) -> Option<NodeId> {
        let start = self.tree.nodes.len();
        let test = self.expression(0)?;
        if let Some(first) = self.first_in_loop {
            let is_from_before = |node: &Node<'_>| matches!(node, Node::Local(variable) if *variable < first);
            self.tree.may_stop_early |= self.tree.nodes[start..].iter().any(is_from_before);
        }
        self.add(Node::Condition(test))
    }

    fn for_loop(&mut self) -> Option<()> {
        let outer = self.scope.len();
        let first = self.tree.variables;
        let names = self.list(Self::name)?;
        if self.accept(b"=") {
            self.list(Self::condition)?;
            self.declare_supplied(names[0])?;
        } else {
            self.require(b"in")?;
            let values = self.expressions()?;
            let variables = self.declare(&names)?;
            self.add(Node::ForIn(variables, values))?;
        }
        let enclosing = self.first_in_loop.replace(first);
        self.loop_body()?;
        self.first_in_loop = enclosing;
        self.scope.truncate(outer);
        Some(())
    }

    fn loop_body(&mut self) -> Option<()> {
        self.require(b"do")?;
        self.block()?;
        self.require(b"end")
    }

    fn named_function(&mut self) -> Option<()> {
        let mut target = self.variable()?;
        let mut parameters: Vec<&[u8]> = Vec::new();
        while self.accept(b".") {
            target = self.field(target)?;
        }
        if self.accept(b":") {
            target = self.field(target)?;
            parameters.push(b"self");
        }
        let function = self.function_body(parameters)?;
        self.add(Node::Assign(vec![target], vec![function])).map(drop)
    }

    /// A local function sees its own name. The values of other declarations do not see the new variables.
    fn declaration(&mut self) -> Option<()> {
        if self.accept(b"function") {
            let name = self.name()?;
            let variables = self.declare(&[name])?;
            let function = self.function_body(Vec::new())?;
            return self.initialize(variables, vec![function]);
        }
        let names = self.list(Self::name)?;
        let values = if self.accept(b"=") { self.expressions()? } else { Vec::new() };
        let variables = self.declare(&names)?;
        self.initialize(variables, values)
    }

    fn call_or_assignment(&mut self) -> Option<()> {
        let targets = self.list(Self::suffixed)?;
        if targets.len() == 1 && matches!(self.tree.nodes[targets[0]], Node::Call(..)) {
            self.tree.statement_calls.push(targets[0]);
            return Some(());
        }
        self.require(b"=")?;
        let values = self.expressions()?;
        self.add(Node::Assign(targets, values)).map(drop)
    }

    fn function_body(&mut self, mut names: Vec<&'a [u8]>) -> Option<NodeId> {
        self.require(b"(")?;
        if self.peek() != b")" {
            names.extend(self.list(|parser| if parser.accept(b"...") { Some(&b"..."[..]) } else { parser.name() })?);
        }
        self.require(b")")?;
        let has_varargs = names.pop_if(|name| *name == b"...").is_some();
        let outer = self.scope.len();
        let function = self.tree.parameters.len();
        let parameters = self.declare(&names)?;
        self.tree.parameters.push(parameters);
        if has_varargs {
            // Lua 5.1 declares this variable for programs of Lua 5.0.
            self.declare_supplied(b"arg")?;
        }
        let enclosing = self.function.replace(function);
        self.statements()?;
        self.require(b"end")?;
        self.function = enclosing;
        self.scope.truncate(outer);
        self.add(Node::Function(function))
    }

    fn expressions(&mut self) -> Option<Vec<NodeId>> {
        self.list(|parser| parser.expression(0))
    }

    /// An expression whose operators bind more tightly than `limit`.
    fn expression(&mut self, limit: u8) -> Option<NodeId> {
        self.descend()?;
        let mut left = self.operand()?;
        loop {
            let (operator, left_priority, right_priority) = match self.peek() {
                b"or" => (Operator::Or, 1, 1),
                b"and" => (Operator::And, 2, 2),
                b"<" | b">" | b"<=" | b">=" | b"==" => (Operator::Comparison, 3, 3),
                b"~=" => (Operator::Unequal, 3, 3),
                b".." => (Operator::Concat, 5, 4),
                b"+" | b"-" => (Operator::Arithmetic, 6, 6),
                b"*" | b"/" | b"%" => (Operator::Arithmetic, 7, 7),
                b"^" => (Operator::Arithmetic, 10, 9),
                _ => break,
            };
            if left_priority <= limit {
                break;
            }
            self.tokens.next();
            let outer = self.nesting;
            self.nesting += usize::from(matches!(operator, Operator::Or | Operator::And));
            let right = self.expression(right_priority)?;
            self.nesting = outer;
            left = self.add(Node::Binary(operator, left, right))?;
        }
        self.depth -= 1;
        Some(left)
    }

    fn operand(&mut self) -> Option<NodeId> {
        let Some(token) = self.tokens.next_if(|token| token.kind != Kind::Name && token.text != b"(") else { return self.suffixed() };
        let node = match token.text {
            _ if token.kind == Kind::Number => str::from_utf8(token.text).ok()?.parse().map_or(Node::Other, Node::Integer),
            _ if token.kind == Kind::String => token.verbatim().map_or(Node::Other, Node::String),
            b"nil" | b"true" | b"false" => Node::NilOrBoolean,
            b"..." => Node::Varargs,
            b"not" => Node::Not(self.expression(UNARY_PRIORITY)?),
            b"-" | b"#" => Node::Unary(self.expression(UNARY_PRIORITY)?),
            b"{" => Node::Table(self.table_items()?),
            b"function" => return self.function_body(Vec::new()),
            _ => return None,
        };
        self.add(node)
    }

    fn table_items(&mut self) -> Option<Vec<NodeId>> {
        let mut items = Vec::new();
        while self.peek() != b"}" {
            if self.accept(b"[") {
                items.push(self.expression(0)?);
                self.require(b"]")?;
                self.require(b"=")?;
            }
            let first = self.peek();
            let item = self.expression(0)?;
            items.push(item);
            if matches!(self.tree.nodes[item], Node::Local(_) | Node::Global(_)) && self.accept(b"=") {
                // That was the name of a field, and no variable.
                self.tree.nodes[item] = Node::String(first);
                items.push(self.expression(0)?);
            }
            if !self.accept(b",") && !self.accept(b";") {
                break;
            }
        }
        self.require(b"}")?;
        Some(items)
    }

    /// A variable or an expression in parentheses, with the indexes and calls behind it.
    fn suffixed(&mut self) -> Option<NodeId> {
        let mut node = if self.accept(b"(") {
            let inner = self.expression(0)?;
            self.require(b")")?;
            self.add(Node::Parentheses(inner))?
        } else {
            self.variable()?
        };
        loop {
            node = if self.accept(b".") {
                self.field(node)?
            } else if self.accept(b"[") {
                let key = self.expression(0)?;
                self.require(b"]")?;
                self.add(Node::Index(node, key))?
            } else if self.accept(b":") {
                let method = self.field(node)?;
                self.call(method, vec![node])?
            } else if self.is_at_arguments() {
                self.call(node, Vec::new())?
            } else {
                return Some(node);
            };
        }
    }

    fn call(&mut self, function: NodeId, mut arguments: Vec<NodeId>) -> Option<NodeId> {
        if !self.is_at_arguments() {
            return None;
        }
        if !self.accept(b"(") {
            arguments.push(self.operand()?);
        } else if !self.accept(b")") {
            arguments.extend(self.expressions()?);
            self.require(b")")?;
        }
        let call = self.add(Node::Call(function, arguments))?;
        if self.nesting == 1 && !self.may_have_ended {
            self.tree.unconditional_calls.push(call);
        }
        Some(call)
    }

    fn field(&mut self, table: NodeId) -> Option<NodeId> {
        let name = self.name()?;
        let key = self.add(Node::String(name))?;
        self.add(Node::Index(table, key))
    }

    fn variable(&mut self) -> Option<NodeId> {
        let name = self.name()?;
        self.may_have_ended |= matches!(name, b"error" | b"assert");
        let local = self.scope.iter().rfind(|(declared, _)| *declared == name);
        self.add(local.map_or(Node::Global(name), |(_, variable)| Node::Local(*variable)))
    }

    fn declare(&mut self, names: &[&'a [u8]]) -> Option<Range<VariableId>> {
        let variables = self.tree.variables..self.tree.variables + names.len();
        self.tree.variables = variables.end;
        self.scope.extend(names.iter().copied().zip(variables.clone()));
        (self.scope.len() <= SCOPE_MAX).then_some(variables)
    }

    /// Declares a variable to which Lua itself gives a value.
    fn declare_supplied(&mut self, name: &'a [u8]) -> Option<()> {
        let value = self.add(Node::Other)?;
        let variables = self.declare(&[name])?;
        self.initialize(variables, vec![value])
    }

    fn initialize(&mut self, variables: Range<VariableId>, values: Vec<NodeId>) -> Option<()> {
        let targets = variables.map(|variable| self.add(Node::Local(variable))).collect::<Option<_>>()?;
        self.add(Node::Assign(targets, values)).map(drop)
    }

    /// One `item` or more, with commas between them.
    fn list<I>(&mut self, item: fn(&mut Self) -> Option<I>) -> Option<Vec<I>> {
        let mut items = vec![item(self)?];
        while self.accept(b",") {
            items.push(item(self)?);
        }
        Some(items)
    }

    fn add(&mut self, node: Node<'a>) -> Option<NodeId> {
        let id = self.tree.nodes.len();
        self.tree.nodes.push(node);
        (id < NODES_MAX).then_some(id)
    }

    /// Every cycle among the parser's functions passes here.
    fn descend(&mut self) -> Option<()> {
        self.depth += 1;
        (self.depth <= DEPTH_MAX).then_some(())
    }

    fn is_at_block_end(&mut self) -> bool {
        matches!(self.peek(), b"" | b"end" | b"else" | b"elseif" | b"until")
    }

    fn is_at_arguments(&mut self) -> bool {
        self.tokens.peek().is_some_and(|token| token.kind == Kind::String || matches!(token.text, b"(" | b"{"))
    }

    fn name(&mut self) -> Option<&'a [u8]> {
        self.tokens.next_if(|token| token.kind == Kind::Name).map(|token| token.text)
    }

    fn peek(&mut self) -> &'a [u8] {
        self.tokens.peek().map(|token| token.text).unwrap_or_default()
    }

    fn accept(&mut self, text: &[u8]) -> bool {
        self.tokens.next_if(|token| token.text == text).is_some()
    }

    fn require(&mut self, text: &[u8]) -> Option<()> {
        self.accept(text).then_some(())
    }
}

const UNARY_PRIORITY: u8 = 8;

/// A long script of BullMQ has 40 KB.
const BYTES_MAX: usize = 1024 * 1024;
const NODES_MAX: usize = 64 * 1024;
/// Half of what Lua allows.
const DEPTH_MAX: usize = 100;
/// The search for a name is linear. Lua allows 200 variables in a function.
const SCOPE_MAX: usize = 400;
