//! weft's client side: listeners, sessions, and the execution of requests.

mod barrier;
mod blocking;
mod catalogue;
pub mod clients;
pub mod commands;
mod departed;
mod errors;
mod execute;
mod monitor;
mod order;
mod paused;
mod pubsub;
mod queue;
mod scripts;
pub mod session;
mod tracking;
mod weight;
mod window;

pub mod server;
