//! What weft knows about Redis itself. Everything here is pure: it uses no clock, socket or thread.
//!
//! | module | contents |
//! |---|---|
//! | [`resp`] | the wire protocol, and the text of every error that weft sends |
//! | [`command`] | the command table, how to find a command's keys, and the static analysis of scripts |
//! | [`acl`] | the rules of users, and what they allow |
//! | [`dump`] | the formats of DUMP and of RDB files |
//! | [`slot`], [`glob`] | hash slots, and the patterns of KEYS |
//! | [`client_list`] | the lines of CLIENT LIST |
//! | [`invisible`] | the characters that mislead in ACL files and passwords |

pub mod acl;
pub mod client_list;
pub mod command;
pub mod dump;
pub mod glob;
pub mod invisible;
pub mod resp;
pub mod slot;
