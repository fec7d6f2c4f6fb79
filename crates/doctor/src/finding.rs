//! What the doctor has found, as text and as JSON.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use serde::Serialize;
use weft_settings::node_addr::NodeAddr;

use super::{access, problems};

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// weft cannot keep its promises there.
    Fatal,
    /// Something works less well, or data is at risk.
    Warning,
}

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// How much it matters.
    pub severity: Severity,
    /// The name of the check, for programs.
    pub check: &'static str,
    /// The name of its [`Problem`](super::problems::Problem). A check of `weft migrate` has its own name here.
    pub name: &'static str,
    /// Where it is so. Empty if it is about all together.
    pub servers: Vec<NodeAddr>,
    /// What was seen.
    pub problem: String,
    /// What follows from that.
    pub meaning: &'static str,
    /// What to do.
    pub remedy: &'static str,
}

impl Severity {
    /// Its name in reports and metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Fatal => "fatal",
            Self::Warning => "warning",
        }
    }

    /// A finding outside the list of problems, for the checks before a migration.
    pub fn of(self, check: &'static str, problem: impl AsRef<str>, meaning: &'static str, remedy: &'static str) -> Finding {
        // A server's words must not control the terminal.
        Finding {
            severity: self,
            check,
            name: check,
            servers: Vec::new(),
            problem: problem.as_ref().replace(char::is_control, " "),
            meaning,
            remedy,
        }
    }
}

impl Finding {
    /// Its lines in a report.
    pub fn in_full(&self) -> String {
        let severity = self.severity.label();
        format!("{severity}: {self}\n  meaning: {}\n  remedy:  {}\n", self.meaning, self.remedy)
    }

    /// Whether it says that a server has not answered a check. The other findings at that server are then unknown.
    pub fn is_unanswered(&self) -> bool {
        [problems::UNREACHABLE.name, problems::BUSY_SCRIPT.name].contains(&self.name)
    }

    /// The same finding at `server`.
    #[must_use]
    pub fn at(self, server: &NodeAddr) -> Self {
        Self { servers: vec![server.clone()], ..self }
    }
}

impl Display for Finding {
    /// Where, and what.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let servers = Vec::from_iter(self.servers.iter().map(ToString::to_string)).join(", ");
        write!(f, "{servers}{}{}", if servers.is_empty() { "" } else { ": " }, self.problem)
    }
}

/// The result of an examination.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether no finding is fatal.
    pub ok: bool,
    shards: usize,
    versions: BTreeSet<String>,
    /// What the checks have found.
    pub findings: Vec<Finding>,
}

impl Report {
    /// The report on shards that could not be found.
    pub fn unreachable(error: &anyhow::Error) -> Self {
        Self::new(0, BTreeSet::new(), access::findings(error))
    }

    /// The same report with `more` findings.
    #[must_use]
    pub fn with(self, more: Vec<Finding>) -> Self {
        Self::new(self.shards, self.versions, self.findings.into_iter().chain(more))
    }

    pub(super) fn new(shards: usize, versions: BTreeSet<String>, all: impl IntoIterator<Item = Finding>) -> Self {
        let findings = merged(all);
        Self { ok: findings.iter().all(|finding| finding.severity != Severity::Fatal), shards, versions, findings }
    }
}

/// `all` with the fatal ones first. Servers with the same problem share one.
pub fn merged(all: impl IntoIterator<Item = Finding>) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    for finding in all {
        match findings.iter_mut().find(|other| other.problem == finding.problem) {
            Some(same) => same.servers.extend(finding.servers),
            None => findings.push(finding),
        }
    }
    findings.sort_by_key(|finding| (finding.severity, finding.check));
    findings
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for finding in &self.findings {
            writeln!(f, "{}", finding.in_full())?;
        }
        if self.ok {
            let versions = Vec::from_iter(self.versions.iter().map(String::as_str)).join(", ");
            writeln!(f, "weft can serve in front of {} shard{} of {versions}", self.shards, if self.shards == 1 { "" } else { "s" })?;
        }
        Ok(())
    }
}
