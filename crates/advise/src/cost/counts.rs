//! The instructions that the servers spend on one operation: static shards, a cluster, and for some operations one Redis without weft.
//!
//! Each name is that of a row in `benches/results/cost.json`. A test fails if a count differs from that record by more than 15 %, and
//! `WEFT_WRITE_PRICES=1 cargo test --test main advise::prices` copies the record here.

pub(super) const GET: [u32; 3] = [7201, 8446, 3938];
pub(super) const GET_PIPELINED: [u32; 3] = [3565, 7969, 3496];
pub(super) const SET: [u32; 3] = [17555, 31793, 5394];
pub(super) const SET_PIPELINED: [u32; 3] = [3240, 23366, 4958];
pub(super) const COUNT: [u32; 3] = [23871, 78551, 17000];
pub(super) const COUNT_PIPELINED: [u32; 3] = [82677, 223637, 15540];
pub(super) const COUNT_PIPELINED_UNORDERED: [u32; 2] = [11830, 30000];
pub(super) const LIMIT: [u32; 3] = [43503, 34709, 16096];
pub(super) const LIMIT_PIPELINED: [u32; 3] = [90412, 176586, 15341];
pub(super) const LIMIT_PIPELINED_UNORDERED: [u32; 2] = [44887, 42000];
pub(super) const WEB_PIPELINED: [u32; 2] = [40565, 114763];
pub(super) const JOB: [u32; 3] = [94620, 91660, 64736];
pub(super) const JOB_SANDBOXED: [u32; 2] = [314908, 320000];
pub(super) const MGET_OF_TEN: [u32; 3] = [87327, 151538, 16064];
pub(super) const MSET_OF_TEN: [u32; 3] = [571629, 1561767, 28238];
pub(super) const TRANSFER: [u32; 2] = [383446, 420755];
pub(super) const TRANSFER_PIPELINED: [u32; 2] = [84750, 385588];
pub(super) const WATCH_LOOP: [u32; 2] = [549621, 622464];
pub(super) const WATCH_LOOP_ON_ONE_SERVER: [u32; 2] = [178006, 693640];
pub(super) const SCRIPT: [u32; 2] = [1179474, 1260866];
