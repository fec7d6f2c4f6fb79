//! RESP, the wire protocol of Redis, as byte ranges: requests, replies, and weft's own messages.
//!
//! A proxy reads every byte twice and should touch it hardly more often. So nothing here builds a tree of the bytes that it forwards.
//! [`RequestDecoder`] turns a client's bytes into [`Request`]s, each a slice of the read buffer with the positions of its arguments.
//! [`ReplyScanner`] finds the length of a shard's reply, and the slice goes to the client that waits for it. Both keep their progress, so
//! that neither long nor slowly arriving frames are read twice. Neither allocates because of a number that a peer announced.
//!
//! The `redis-protocol` crate is not used on this path. It starts over from the first byte whenever a frame is incomplete, and allocates a
//! vector per aggregate. It accepts numbers that are not canonical and never checks the bytes after a bulk string. So frames that it
//! accepted could not be forwarded unchanged. It also takes three times the instructions and more; see the headers of `decoder` and
//! `scanner`.
//!
//! Trust differs by side. A client may be hostile. Its bytes are canonical, encoded anew, or refused with Redis's own words
//! ([`ProtocolError`]). A shard is trusted but may repeat hostile text. Bytes that are not RESP are a [`ReplyError`], and the connection is
//! closed. On a shared connection one reply out of step would give every client the reply of another.
//!
//! Everything here is pure: no clock, no I/O. [`ReplyWriter`] and [`error_reply`] produce weft's own replies. [`Value`] and [`elements`]
//! parse the few replies that weft reads itself.

mod decoder;
mod encode;
mod error;
pub mod error_reply;
mod frame;
mod info;
mod inline;
mod limits;
mod line;
mod option;
pub mod read_buffer;
mod reply;
mod request;
mod scanner;
mod send_buffer;
mod server_error;

pub use decoder::RequestDecoder;
pub use encode::{Proto, Reply as ReplyWriter};
pub use error::{ProtocolError, ReplyError};
pub use frame::{EXEC, Frame, FrameWriter, MULTI, Pieces, to_owned_frame};
pub use info::Info;
pub use limits::Limits;
pub use line::{head_len, integer as parse_integer, parse_number, write_head};
pub use option::{c_string, is_option};
pub use reply::{Value, elements};
pub use request::Request;
pub use scanner::{NESTING_MAX, ReplyScanner};
pub use send_buffer::SendBuffer;
pub use server_error::{ServerError, is_error};
