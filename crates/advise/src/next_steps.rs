//! Tells how to get from the server that was heard to the shards that the report is for.

use serde::Serialize;

use crate::report::Report;
use crate::source::{Source, SourceKind};
use crate::verdict::Choice;

#[derive(Debug, Serialize)]
pub(super) struct NextStep {
    pub(super) text: &'static str,
    /// Words in capitals stand for the user's addresses.
    pub(super) commands: Vec<String>,
}

impl NextStep {
    fn new(text: &'static str, commands: &[&str]) -> Self {
        Self { text, commands: commands.iter().map(|command| (*command).to_owned()).collect() }
    }
}

/// The steps from `source` to what `report` advises. A saved log may be of one Redis or of a weft, so it gets the steps for both.
pub(super) fn list(report: &Report, source: &Source) -> Vec<NextStep> {
    let mut steps = Vec::new();
    if report.verdict.choice == Choice::OneServer && report.cures.is_empty() {
        return steps;
    }
    if source.kind == SourceKind::ClusterNode && !report.cluster {
        return vec![NextStep::new("Your keys are in a cluster, but this forecast is for static shards. Ask again with --cluster.", &[])];
    }
    let rules = String::from_iter(report.cures.iter().flat_map(|advice| &advice.affinity).map(|rule| affinity_option(rule)));
    let prefers_cluster = report.verdict.choice == Choice::ClusterWithTags && !report.cluster;
    if prefers_cluster {
        steps.push(NextStep::new("For the way to a cluster, ask again with --cluster. This report is for static shards.", &[]));
    }
    if !rules.is_empty() && source.keyspace.is_empty() {
        let text = "Check that the rules fit no large set of other keys. They were compared only with the keys of these requests.";
        steps.push(NextStep::new(text, &[]));
    }
    if report.cures.iter().any(|advice| !advice.hash_tags.is_empty()) {
        steps.push(NextStep::new("Write the hash tags into the application, and rename the keys that exist.", &[]));
    }

    match source.kind {
        SourceKind::Log | SourceKind::Server | SourceKind::Replica => steps.extend(migration(report, &rules)),
        SourceKind::ClusterNode => {
            let text = "For clients that need weft, start it in front of the cluster.";
            steps.push(NextStep::new(text, &["weft --upstream redis://CLUSTER_NODE"]));
        }
        SourceKind::Weft if report.cluster => {
            let text = "If the shards behind weft are static, copy their keys to an empty cluster.";
            steps.push(NextStep::new(text, &["weft migrate --config proxy.yaml --to redis://CLUSTER_NODE"]));
        }
        SourceKind::Weft => {}
    }
    if matches!(source.kind, SourceKind::Log | SourceKind::Weft) && !rules.is_empty() {
        let text = "If weft already serves static shards, move their keys before you change proxy.yaml.";
        steps.push(NextStep::new(text, &[&format!("weft reshard{rules} --config proxy.yaml")]));
    }
    steps
}

/// The option for `rule`, quoted for a shell.
fn affinity_option(rule: &str) -> String {
    format!(" --affinity '{}'", rule.replace('\'', r"'\''"))
}

/// The way from one Redis. `rules` are options for the command line.
fn migration(report: &Report, rules: &str) -> [NextStep; 2] {
    let targets = if report.cluster {
        " --to redis://CLUSTER_NODE".to_owned()
    } else {
        String::from_iter((1..=report.shards).map(|number| format!(" --to redis://NEW_{number}")))
    };
    let migrate = "weft migrate --upstream redis://PRIMARY";
    [
        NextStep::new(
            "From one Redis: start weft in front of it, point all clients at weft, and copy the keys to empty servers.",
            &["weft --upstream redis://PRIMARY &", &format!("{migrate}{rules}{targets} &")],
        ),
        NextStep::new(
            "When all keys are copied, switch. Then finish, which prints the topology for proxy.yaml and cannot be undone.",
            &[&format!("{migrate} --verify --switch"), &format!("{migrate} --finish")],
        ),
    ]
}
