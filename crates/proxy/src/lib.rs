//! weft's client side. It accepts Redis clients, runs their requests on the shards, and writes the replies in order.
//!
//! [`server`] starts the worker threads. A worker serves each of its clients in one task, called a session.
//! `docs/internals/architecture.md` follows requests through the code.
//!
//! A module imports only those below it in this table, which `tests/tidy.rs` checks.
//!
//! | module | job |
//! |---|---|
//! | [`server`] | listeners, workers, signals and the admin port |
//! | `session` | one client: its socket, its MULTI and the order of its requests |
//! | `commands` | runs commands without keys, such as CLIENT, INFO, CONFIG, SCAN and WEFT |
//! | `execute` | runs the plan of a request with keys |
//! | `blocking` | BLPOP and the other commands that wait for a key |
//! | `tracking` | CLIENT TRACKING: tells clients which cached keys have changed |
//! | `scripts` | the texts of scripts and functions; SCRIPT and FUNCTION |
//! | `monitor` | MONITOR |
//! | `pubsub` | SUBSCRIBE, PUBLISH and PUBSUB |
//! | `paused` | lets reads through while a shard has paused its writes |
//! | `departed` | limits the memory of clients that closed with requests outstanding |
//! | `barrier` | holds commands back while keys move to another shard |
//! | `window` | a client's requests in flight; puts their replies in order |
//! | `writer` | writes replies and messages to a client's socket, and limits what it leaves unread |
//! | `queue` | the commands between MULTI and EXEC |
//! | `weight` | estimates the memory that a request needs |
//! | `catalogue` | asks the shards about commands that weft does not know |
//! | `errors` | turns errors into replies |
//! | `clients` | what all workers share: the list of clients, users, the memory budget and the slow log |

mod barrier;
mod blocking;
mod catalogue;
mod clients;
mod commands;
mod departed;
mod errors;
mod execute;
mod monitor;
mod paused;
mod pubsub;
mod queue;
mod scripts;
mod session;
mod tracking;
mod weight;
mod window;
mod writer;

pub mod server;
