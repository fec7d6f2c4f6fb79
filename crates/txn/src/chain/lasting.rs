//! A baton that outlives its chain, so that the next chain of the same client can be sent before the reply has come.
//!
//! It counts the links that have run, and each link awaits the number of those before it. So a link runs only after all earlier ones,
//! whichever chain arrives first, and whatever became of the others. A baton that is lost only stops the later links.
//!
//! It is stored as an entry without locks in the list of holds. So DBSIZE leaves it out, and sweepers delete that of a dead proxy.

use weft_redis::resp::{Proto, Request};
use weft_routing::route::Place;
use weft_shards::upstream::call_written;

use crate::protocol::fields::Fields;
use crate::protocol::{TxnId, internal_keys, part};
use crate::shards::Shards;

/// The baton of chains for one participant that are under way together. All of their links are scripts that may write.
pub struct LastingBaton {
    place: Place,
    proto: Proto,
    next: Handover,
}

/// Where one chain takes a [`LastingBaton`] over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handover {
    pub(super) tid: TxnId,
    links_before: usize,
}

impl LastingBaton {
    /// A baton that no link has passed yet.
    pub fn new(shards: &Shards, place: Place, proto: Proto) -> Self {
        Self { place, proto, next: Handover { tid: shards.terms(proto).tid, links_before: 0 } }
    }

    /// The handover to the next chain, which has so many `links`.
    pub fn hand_over(&mut self, links: usize) -> Handover {
        let handover = self.next;
        self.next.links_before += links;
        handover
    }

    /// Deletes it when its chains have ended, and does not wait for the reply.
    pub fn delete(self, shards: &Shards) {
        let Some(participant) = part::participant(&shards.upstreams.map(), self.place) else { return };
        let Some(target) = shards.target(&participant, None) else { return };
        let request = Request::new(&[b"HDEL", &internal_keys::holds(&participant)[..], self.next.tid.name().as_bytes()]);
        drop(call_written(&target.node().chains(self.place.db, self.proto), 1, |out| out.extend_from_slice(request.bytes())));
    }
}

impl Handover {
    /// Whether the chain follows another one, which may not have run.
    pub(super) fn follows(self) -> bool {
        self.links_before > 0
    }

    /// The baton's value when so many `links` of the chain have run: an empty list of locks, and the count.
    pub(super) fn value_after(self, links: usize) -> Vec<u8> {
        let count = self.links_before + links;
        Fields::default().list(0).number(count as u64).bytes().to_vec()
    }
}
