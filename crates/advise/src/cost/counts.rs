//! The instructions that the servers spend on one operation: static shards, a cluster, and for some operations one Redis without weft.
//!
//! Each name is that of a row in `benches/results/cost.json`. A test fails if a count differs from that record by more than 15 %, and
//! `WEFT_WRITE_PRICES=1 cargo test --test main advise::prices` copies the record here.

pub(super) const GET: [u32; 3] = [7208, 8523, 3946];
pub(super) const GET_PIPELINED: [u32; 3] = [3547, 8037, 3434];
pub(super) const SET: [u32; 3] = [17975, 32765, 5384];
pub(super) const SET_PIPELINED: [u32; 3] = [3051, 23144, 4908];
pub(super) const COUNT: [u32; 3] = [24113, 80748, 16165];
pub(super) const COUNT_PIPELINED: [u32; 3] = [45596, 109242, 15783];
pub(super) const COUNT_PIPELINED_UNORDERED: [u32; 2] = [12180, 52433];
pub(super) const LIMIT: [u32; 3] = [40786, 36343, 16210];
pub(super) const LIMIT_PIPELINED: [u32; 3] = [53214, 109687, 15670];
pub(super) const LIMIT_PIPELINED_UNORDERED: [u32; 2] = [33114, 34307];
pub(super) const WEB_PIPELINED: [u32; 2] = [27252, 26012];
pub(super) const JOB: [u32; 3] = [91579, 88625, 64991];
pub(super) const JOB_SANDBOXED: [u32; 2] = [307836, 316505];
pub(super) const MGET_OF_TEN: [u32; 3] = [86573, 150538, 16071];
pub(super) const MSET_OF_TEN: [u32; 3] = [460368, 1240134, 28479];
pub(super) const TRANSFER: [u32; 2] = [302297, 349104];
pub(super) const TRANSFER_PIPELINED: [u32; 2] = [67009, 284508];
pub(super) const WATCH_LOOP: [u32; 2] = [481111, 558889];
pub(super) const WATCH_LOOP_ON_ONE_SERVER: [u32; 2] = [175952, 628472];
pub(super) const SCRIPT: [u32; 2] = [915755, 1009256];
