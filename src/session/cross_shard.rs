//! Single commands whose keys are on several participants, and which cannot be [split](super::split).
//!
//! | module | commands |
//! |---|---|
//! | `transfer` | LMOVE |
//! | `streams` | XREAD, XREADGROUP |
//! | `compute` | all others, which run on copies |

pub(super) mod compute;
pub(super) mod streams;
pub(super) mod transfer;
