//! Single commands whose keys are on several participants, and which cannot be [divided](weft_routing::plan::Parts).
//!
//! | module | commands |
//! |---|---|
//! | `transfer` | LMOVE |
//! | `streams` | XREAD, XREADGROUP |
//! | `compute` | all others, which run on copies |
//! | `script_group` | scripts on copies that share a hold and a commit |

pub(crate) mod compute;
pub(crate) mod script_group;
pub(crate) mod streams;
pub(crate) mod transfer;
mod waiting;
