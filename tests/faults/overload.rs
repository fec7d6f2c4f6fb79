//! Connections or memory run out.

mod crowds;
mod descriptors;
