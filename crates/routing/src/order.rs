//! Hot path: the rules that keep the requests of one connection in order (pure).
//!
//! By default all requests take effect in their order. With `pipeline_order: none` only those with a common key do, and messages among
//! themselves. The session applies these rules, and so does the model in `crates/models/pipeline.rs`.
//!
//! | module | decides |
//! |---|---|
//! | [`route`] | how a request starts: in the proxy, directly, as a job of the scheduler, or exclusively |
//! | [`lane`] | whether a request may be in flight beside the direct ones before it |
//! | [`round`], with [`profile`] and [`components`] | which jobs run next, and whether they lock their keys first |
//! | [`progress`] | when a round may be sent behind others, and when it may go again |
//!
//! With `none`, AUTH, HELLO, WATCH, CLIENT, subscriptions, blocking commands and a SELECT of another database keep their order too.

pub mod components;
pub mod lane;
mod predecessors;
pub mod profile;
pub mod progress;
pub mod round;
pub mod route;

use weft_settings::config::PipelineOrder;

/// What a client has sent before and behind the request that is about to start.
#[derive(Clone, Copy, Debug)]
pub struct Pipeline {
    /// The setting `pipeline_order`.
    pub order: PipelineOrder,
    /// All earlier requests have ended.
    pub is_idle: bool,
    /// The client has sent more behind this request.
    pub has_more_input: bool,
    /// Direct requests are in flight.
    pub has_direct: bool,
    /// One of them is a script.
    pub has_direct_script: bool,
    /// What the scheduler has.
    pub jobs: Jobs,
}

/// The unfinished requests that a client has with the scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Jobs {
    /// There are none.
    None,
    /// None of them is running.
    Waiting,
    /// Some are running.
    Running {
        /// All jobs are plain commands of one participant, or messages.
        are_plain: bool,
    },
}

impl Pipeline {
    /// Whether the request is the only one of its client.
    #[inline(always)]
    pub fn is_alone(self) -> bool {
        self.is_idle && !self.has_more_input
    }
}
