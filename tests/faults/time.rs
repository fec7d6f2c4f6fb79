//! Clocks are wrong, or keys expire in the middle of a transaction.

mod clock;
pub(crate) mod expiry;

use super::*;
