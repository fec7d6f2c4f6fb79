//! The control plane of a cluster.
//!
//! One task queries the nodes periodically, and soon after a request.
//! [`request_refresh`](super::Topology::request_refresh) costs an atomic operation. Requests that come during a round count as one. [`REFRESH_PAUSE`] separates two
//! rounds, so that many redirects do not cause as many queries.
//!
//! Each round asks several nodes, because any one may be cut off from the others and not know it. The view with the highest cluster epoch
//! wins, then the one that covers most slots, then the one that most nodes share. While no node answers, the last map stays, because its
//! shards may still serve. It also stays while only nodes without a cluster answer, such as a seed that was removed from it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::{info, warn};

use super::inquiry::{Answer, AskError, Inquiry, Question, View};
use super::published::{Facts, Published};
use super::slot_map::{Mode, SlotMap};
use crate::config::{ClusterConfig, UpstreamConfig};
use crate::node_addr::NodeAddr;
use crate::slot::SLOT_COUNT;

/// The shortest time between two rounds.
const REFRESH_PAUSE: Duration = Duration::from_millis(100);

/// Learns the slot map from a cluster.
pub(super) struct Control {
    inquiry: Inquiry,
    config: ClusterConfig,
    published: Arc<Published>,
    /// The number of rounds so far. It rotates which nodes are asked for their view.
    round: usize,
}

impl Control {
    pub(super) fn new(config: &ClusterConfig, upstream: &UpstreamConfig, published: &Arc<Published>) -> Self {
        Self { inquiry: Inquiry::new(upstream.clone(), Mode::Cluster), config: config.clone(), published: Arc::clone(published), round: 0 }
    }

    /// The first round asks the configured nodes and repeats until there is a map. The second asks the primaries in that map.
    pub(super) async fn first_rounds(&mut self, patience: Duration) -> Result<(), Vec<(NodeAddr, AskError)>> {
        loop {
            let questions = self.questions();
            let asked = questions.len();
            let answers = self.inquiry.ask(questions, patience).await;
            let unfit: Vec<_> = self.take_in(answers).into_iter().filter(|(_, error)| error.is_lasting()).collect();
            if !self.published.map.borrow().shards().is_empty() {
                self.round().await;
                return Ok(());
            }
            if unfit.len() == asked {
                return Err(unfit);
            }
            sleep(REFRESH_PAUSE).await;
        }
    }

    /// Goes on until the task is aborted.
    pub(super) async fn run(mut self, wake: Arc<Notify>) {
        loop {
            sleep(REFRESH_PAUSE).await;
            tokio::select! {
                () = wake.notified() => {}
                () = sleep(self.config.refresh_interval) => {}
            }
            self.round().await;
        }
    }

    async fn round(&mut self) {
        self.round = self.round.wrapping_add(1);
        let answers = self.inquiry.ask(self.questions(), GRACE).await;
        self.take_in(answers);
    }

    /// Every primary for its facts, and up to [`VIEWS_MAX`] of the primaries and seeds, in rotation, for their view.
    fn questions(&self) -> Vec<(NodeAddr, Question)> {
        let map = self.published.map.borrow();
        let mut nodes: Vec<NodeAddr> = map.shards().iter().map(|shard| shard.address.clone()).collect();
        let primaries = nodes.len();
        for seed in &self.config.seeds {
            if !nodes.contains(seed) {
                nodes.push(seed.clone());
            }
        }
        let count = nodes.len();
        let turn = |index: usize| (index + count - self.round * VIEWS_MAX % count) % count;
        let question = |index: usize| if turn(index) < VIEWS_MAX { Question::View } else { Question::Facts };
        let asked = nodes.into_iter().enumerate().map(|(index, node)| (index, node, question(index)));
        // A seed that is not a primary is only asked for its view.
        asked.filter(|(index, _, question)| *index < primaries || *question == Question::View).map(|(_, node, q)| (node, q)).collect()
    }

    /// Publishes the changes from the answers; returns the failures.
    fn take_in(&mut self, answers: Vec<(NodeAddr, Result<Answer, AskError>)>) -> Vec<(NodeAddr, AskError)> {
        let (mut views, mut failed, mut facts) = (Vec::new(), Vec::new(), Facts::new());
        for (node, answer) in answers {
            match answer {
                Ok(answer) => {
                    self.published.answers(&node);
                    views.extend(answer.view);
                    facts.insert(node, answer.facts);
                }
                Err(error) => {
                    self.published.fails(&node, &error);
                    failed.push((node, error));
                }
            }
        }
        let is_covered = self.published.map.borrow().covered() > 0;
        if let Some(map) = best(views).filter(|map| map.covered() > 0 || !is_covered) {
            self.publish(map);
        }
        let map = Arc::clone(&self.published.map.borrow());
        self.published.change_facts(|all| {
            all.append(&mut facts);
            all.retain(|node, _| map.shards().iter().any(|shard| shard.address == *node));
        });
        failed
    }

    fn publish(&self, map: SlotMap) {
        if !self.published.change_map(|_| map) {
            return;
        }
        let map = self.published.map.borrow();
        info!(epoch = map.epoch(), shards = map.shards().len(), "the cluster has a new slot map");
        if map.covered() < usize::from(SLOT_COUNT) {
            warn!(covered = map.covered(), of = SLOT_COUNT, "some slots have no owner");
        }
    }
}

/// The best view. A node that was removed from the cluster may have the highest epoch but knows no slots.
fn best(views: Vec<View>) -> Option<SlotMap> {
    let rank = |view: &View| {
        let sharing = views.iter().filter(|other| other.map.agrees_with(&view.map)).count();
        (view.map.covered() > 0, view.cluster_epoch, view.map.covered(), sharing)
    };
    let best = (0..views.len()).max_by_key(|index| rank(&views[*index]))?;
    views.into_iter().nth(best).map(|view| view.map)
}

/// How long to wait for the other nodes after the first answer: a few round trips between data centres.
const GRACE: Duration = Duration::from_millis(250);

/// How many views a round collects. A view grows with the cluster, so asking every node would cost its square.
const VIEWS_MAX: usize = 8;

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::topology::Shard;

    fn view(cluster_epoch: u64, name: &str, last_slot: u16) -> View {
        let shard = Shard { name: name.into(), address: NodeAddr::new("h", 1).unwrap(), replicas: vec![] };
        View { cluster_epoch, map: SlotMap::new(Mode::Cluster, vec![(shard, vec![0..=last_slot])]) }
    }

    fn best_name(views: Vec<View>) -> Option<String> {
        best(views).map(|map| map.shards()[0].name.clone())
    }

    #[test]
    fn the_newest_then_fullest_then_most_shared_view_is_believed() {
        assert_eq!(best_name(vec![]), None);
        assert_eq!(best_name(vec![view(3, "old", 16383), view(4, "new", 9)]).unwrap(), "new");
        let empty = View { cluster_epoch: 9, map: SlotMap::new(Mode::Cluster, Vec::new()) };
        assert_eq!(best_name(vec![empty, view(3, "old", 16383)]).unwrap(), "old");
        assert_eq!(best_name(vec![view(3, "partial", 9), view(3, "full", 16383), view(3, "partial", 9)]).unwrap(), "full");
        assert_eq!(best_name(vec![view(3, "many", 9), view(3, "one", 9), view(3, "many", 9)]).unwrap(), "many");
    }
}
