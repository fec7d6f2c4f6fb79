//! The notes before the verdict. They say which part of the traffic was not heard, and what had to be guessed.
//!
//! | It listens to | It does not hear |
//! |---|---|
//! | a replica | the reads at the primary; scripts appear as their writes |
//! | a primary with replicas | the reads at the replicas |
//! | a node of a cluster | the other nodes, and requests that the cluster refuses |
//! | a weft | the clients of other wefts |
//!
//! MONITOR does not show administrative commands. If the server answers faster than a client sends, it shows no pipeline either, although
//! there may be one behind weft.

use crate::call::{Call, Kind};
use crate::source::{Source, SourceKind};
use crate::traffic::Traffic;
use crate::workload::Workload;

/// The notes for one report, the most important first.
pub(super) fn notes(traffic: &Traffic, source: &Source, workload: &Workload<'_>) -> Vec<String> {
    let has_call = |test: fn(&Call) -> bool| workload.calls.iter().any(|sampled| test(sampled.call));
    let mut notes = source.notes.clone();
    match source.kind {
        SourceKind::Replica => notes.push(REPLICA),
        SourceKind::ClusterNode => notes.push(CLUSTER_NODE),
        SourceKind::Weft => notes.push(WEFT),
        SourceKind::Log if !traffic.has_several_clients && !has_call(is_never_replicated) => notes.push(LIKE_REPLICA),
        SourceKind::Log | SourceKind::Server => {}
    }
    if traffic.has_anonymous_clients {
        notes.push(ANONYMOUS_CLIENTS);
    }
    if !traffic.has_exact_times {
        notes.push(COARSE_TIMES);
    }
    if has_call(|call| call.scripts > 0) && !has_call(|call| call.script_commands > 0) {
        notes.push(NO_SCRIPT_LINES);
    }
    if traffic.has_late_script_lines {
        notes.push(LATE_SCRIPT_LINES);
    }
    if workload.requests < REQUESTS_MIN {
        notes.push(FEW_REQUESTS);
    }
    notes.into_iter().map(str::to_owned).collect()
}

/// Whether a primary would not send `call` to its replicas.
fn is_never_replicated(call: &Call) -> bool {
    matches!(call.kind, Kind::Read | Kind::Watch | Kind::Blocking) || call.scripts > 0
}

const REQUESTS_MIN: f64 = 1_000.0;

const REPLICA: &str = "This server is a replica, so only a part of the traffic was heard. The reads at its primary are missing, and \
                       scripts appear as their writes. Listen to the primary before you decide.";
const LIKE_REPLICA: &str =
    "This log has one client and no reads. If it was saved at a replica, it lacks the reads and scripts at the primary.";
const CLUSTER_NODE: &str = "This server is one node of a cluster, so only a part of the traffic was heard. The requests at the other \
                            nodes are missing, and so are those that the cluster refuses.";
const WEFT: &str = "This is a weft, so the clients of other wefts were not heard. Apart from affinity rules, the forecast assumes the \
                    default settings.";
const ANONYMOUS_CLIENTS: &str = "MONITOR does not tell some clients apart, such as those of a unix socket. Their transactions may \
                                 include others' commands, and their pipelines count as single requests.";
const COARSE_TIMES: &str = "The times in this log lack microseconds, so pipelines count as single requests.";
const NO_SCRIPT_LINES: &str = "No command of a script was heard, so keys that scripts do not declare are missing.";
const LATE_SCRIPT_LINES: &str = "The commands of scripts came apart from their calls, as from a weft. They were matched by their keys.";
const FEW_REQUESTS: &str = "These are few requests to judge by. Listen for longer, at a busy time.";
