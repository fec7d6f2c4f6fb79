//! The process: its settings, sockets, credentials and memory, from start to exit.

pub(crate) mod admin;
mod connections;
mod dev;
mod hand_over;
mod kubernetes;
mod leaving;
mod limits;
mod memory;
mod messages;
mod permissions;
mod placement;
mod proxy_protocol;
mod settings;
mod stopping;
mod tls;
mod tokens;
mod without_file;
