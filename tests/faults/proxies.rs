//! A weft dies or stalls, and other wefts finish its transactions.

mod assertion;
pub(crate) mod crash;
mod decided;
mod locks;
mod native;
mod pause;
mod resolvers;
mod slots;
pub(super) mod sweep;

use super::*;
