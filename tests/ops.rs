//! The operator's commands.

mod advise;
pub(crate) mod backup;
mod copier;
mod doctor;
mod dumps;
mod jobs;
pub(crate) mod migrate;
#[cfg(feature = "replay")]
mod replay;
pub(crate) mod reshard;
