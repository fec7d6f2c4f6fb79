//! Foretells from the lines of MONITOR what sharding will cost, and finds the groups of keys that cure it.
//!
//! 1. [`Lines`] cuts the input into lines, and `traffic` joins them to calls. It keeps a random sample, so memory is bounded.
//! 2. `workload` numbers the keys of the sample, and `pattern` finds their IDs.
//! 3. `forecast` places the keys by the proxy's own routing, and prices each call by the instruction counts in `cost`.
//! 4. `grouping` proposes groups of keys, and `rules` writes their rules. `cure` keeps those that save time and cause no `crowding`.
//! 5. [`Report`] is the result, with its `memory`, `caveats`, `verdict` and `next_steps`. `page` prints it. An `idle` server gets only the first.
//!
//! Only names of commands and keys get past the first step, so no later one can show a value or a password. The same input always gives
//! the same report. `weft replay` reads its lines and words its report with the same parts.

mod call;
mod caveats;
mod cost;
mod crowding;
mod cure;
mod differences;
mod eviction;
mod forecast;
mod grouping;
mod idle;
mod line;
mod lines;
mod log;
mod memory;
mod next_steps;
mod page;
mod pattern;
mod report;
mod rotation;
mod rules;
mod script;
mod source;
mod traffic;
mod unwrap;
mod verdict;
mod workload;

pub use call::{digest, keys_of, printable, spelt};
pub use idle::IdleReport;
pub use line::{Line, SCRIPT_CLIENT};
pub use lines::Lines;
pub use log::{Log, LogError};
pub use page::{counted, percent, size, times, wrapped};
pub use pattern::shapes_of;
pub use report::{Report, ReportError};
pub use script::{ScriptAdvice, ScriptCalls};
pub use source::{Source, SourceKind, Stored};
pub use traffic::AnonymousClients;
