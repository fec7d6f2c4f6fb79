//! The instructions that the servers spend on one operation: static shards, a cluster, and for some operations one Redis without weft.
//!
//! Each name is that of a row in `benches/results/cost.json`. A test fails if a count differs from that record by more than 15 %, and
//! `WEFT_WRITE_PRICES=1 cargo test --test main advise::prices` copies the record here.

pub(super) const GET: [u32; 3] = [7326, 8493, 3947];
pub(super) const GET_PIPELINED: [u32; 3] = [3563, 8031, 3410];
pub(super) const GET_PIPELINED_UNORDERED: [u32; 2] = [3563, 8031];
pub(super) const SET: [u32; 3] = [17927, 32480, 5379];
pub(super) const SET_PIPELINED: [u32; 3] = [3085, 23090, 4865];
pub(super) const SET_PIPELINED_UNORDERED: [u32; 2] = [3085, 23090];
pub(super) const COUNT: [u32; 3] = [24076, 82977, 16370];
pub(super) const COUNT_PIPELINED: [u32; 3] = [45610, 110151, 15932];
pub(super) const COUNT_PIPELINED_UNORDERED: [u32; 2] = [11851, 52346];
pub(super) const LIMIT: [u32; 3] = [38679, 36605, 16354];
pub(super) const LIMIT_PIPELINED: [u32; 3] = [53253, 107732, 15807];
pub(super) const LIMIT_PIPELINED_UNORDERED: [u32; 2] = [33442, 34281];
pub(super) const WEB_PIPELINED: [u32; 2] = [26313, 26076];
pub(super) const JOB: [u32; 3] = [91349, 87871, 64884];
pub(super) const JOB_SANDBOXED: [u32; 2] = [305651, 315508];
pub(super) const MGET_OF_TEN: [u32; 3] = [88045, 150617, 16097];
pub(super) const MSET_OF_TEN: [u32; 3] = [452517, 1200405, 28144];
pub(super) const TRANSFER: [u32; 2] = [303265, 351553];
pub(super) const TRANSFER_PIPELINED: [u32; 2] = [64429, 275232];
pub(super) const WATCH_LOOP: [u32; 2] = [469298, 555614];
pub(super) const WATCH_LOOP_ON_ONE_SERVER: [u32; 2] = [181884, 619979];
pub(super) const SCRIPT: [u32; 2] = [919754, 1010158];
