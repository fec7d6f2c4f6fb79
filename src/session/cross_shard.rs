//! Single commands whose keys are on several participants.
//!
//! | module | commands |
//! |---|---|
//! | `split` | MGET, MSET, DEL and others of which each participant runs a part |
//! | `transfer` | LMOVE |
//! | `streams` | XREAD, XREADGROUP |
//! | `compute` | all others, which run on copies |

pub(super) mod compute;
pub(super) mod split;
pub(super) mod streams;
pub(super) mod transfer;
