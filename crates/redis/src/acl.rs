//! Users and their rights, as in Redis's ACL: the rules' language, what follows from it, and the file format.
//!
//! A [`User`] has passwords and one or more *selectors*. Each selector says which commands may be called on which keys and channels, and one
//! selector has to allow a request as a whole. Rules are compiled when they are set: a selector has a bit for each command of the table.
//! For other commands it keeps the rules, and applies them to the categories that the shards report.
//!
//! Replies and errors are those of Redis 7.0. What a rule cannot be written back as, such as a space in a pattern, is refused.

mod commands;
mod compare;
mod databases;
mod describe;
mod file;
mod log;
mod rule;
mod scripts;
mod selector;
mod user;

pub use commands::{categories, in_category};
pub use compare::is_restrictive;
pub use file::{USERS_MAX, has_unknown_names, only_unknown_names, parse, warnings, with_line, write};
pub use log::{Context, Entry, Log, Reason};
pub use rule::{RuleError, has_spaces, merged, names_unknown};
pub use selector::{Denial, Selector};
pub use user::{DEFAULT, Sanitize, User};
