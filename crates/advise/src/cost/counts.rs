//! The instructions that the servers spend on one operation: static shards, a cluster, and for some operations one Redis without weft.
//!
//! Each name is that of a row in `benches/results/cost.json`. A test fails if a count differs from that record by more than 15 %, and
//! `WEFT_WRITE_PRICES=1 cargo test --test main advise::prices` copies the record here.

pub(super) const GET: [u32; 3] = [7327, 8487, 3956];
pub(super) const GET_PIPELINED: [u32; 3] = [7587, 12478, 3428];
pub(super) const GET_PIPELINED_UNORDERED: [u32; 2] = [3567, 7971];
pub(super) const SET: [u32; 3] = [17954, 29090, 5379];
pub(super) const SET_PIPELINED: [u32; 3] = [16815, 62668, 4894];
pub(super) const SET_PIPELINED_UNORDERED: [u32; 2] = [3229, 22918];
pub(super) const COUNT: [u32; 3] = [24070, 76113, 16162];
pub(super) const COUNT_PIPELINED: [u32; 3] = [44410, 103223, 15720];
pub(super) const COUNT_PIPELINED_UNORDERED: [u32; 2] = [11859, 52331];
pub(super) const LIMIT: [u32; 3] = [38554, 32829, 16114];
pub(super) const LIMIT_PIPELINED: [u32; 3] = [51094, 103952, 15659];
pub(super) const LIMIT_PIPELINED_UNORDERED: [u32; 2] = [31282, 33467];
pub(super) const WEB_PIPELINED: [u32; 2] = [37606, 87538];
pub(super) const JOB: [u32; 3] = [90382, 87528, 64946];
pub(super) const JOB_SANDBOXED: [u32; 2] = [312339, 320325];
pub(super) const MGET_OF_TEN: [u32; 3] = [87632, 150609, 16102];
pub(super) const MSET_OF_TEN: [u32; 3] = [473024, 1292335, 28294];
pub(super) const TRANSFER: [u32; 2] = [326392, 366282];
pub(super) const TRANSFER_PIPELINED: [u32; 2] = [65282, 288364];
pub(super) const WATCH_LOOP: [u32; 2] = [494890, 574054];
pub(super) const WATCH_LOOP_ON_ONE_SERVER: [u32; 2] = [176791, 647278];
pub(super) const SCRIPT: [u32; 2] = [950918, 1040464];
