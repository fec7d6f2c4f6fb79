//! Servers that run, but refuse or limit something. Clients keep what they would have at such a server itself.

pub(crate) mod full_disk;
mod output_limit;
mod script_load;
