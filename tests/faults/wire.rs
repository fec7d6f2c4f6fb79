//! The scene of most tests that hold or lose one step of the protocol.

use weft_txn::Script;

use super::*;
use crate::support::FaultProxy;

/// Two shards, and a weft that reaches the second one through a fault proxy.
pub(super) struct Wire {
    pub(super) weft: Weft,
    pub(super) proxy: FaultProxy,
    pub(super) shards: Shards,
    pub(super) keys: Vec<String>,
    /// The fault proxies before the other nodes of a cluster. Every node announces its proxy's address, and cannot do so for one weft
    /// alone.
    _others: Vec<FaultProxy>,
}

impl Wire {
    pub(super) fn start(mode: Mode) -> Self {
        Self::with(mode, |setup| setup)
    }

    pub(super) fn with(mode: Mode, change: impl FnOnce(Setup) -> Setup) -> Self {
        let count = if mode == Mode::Cluster { 3 } else { 2 };
        Self::before(Shards::start(mode, Flavor::main(), count), change)
    }

    pub(super) fn before(mut shards: Shards, change: impl FnOnce(Setup) -> Setup) -> Self {
        let mut proxies: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
        let setup = match shards.mode() {
            Mode::Cluster => {
                shards.announce(&proxies);
                short_lease(&shards)
            }
            Mode::Static => short_lease(&shards).through(&proxies[1], &shards.servers()[1]),
        };
        let weft = change(setup).start();
        let (proxy, keys) = (proxies.remove(1), keys(&shards, 2, "k"));
        let wire = Self { weft, proxy, shards, keys, _others: proxies };
        // Opens the connections of every worker, so that a fault hits the intended request.
        for _ in 0..8 {
            let mut client = wire.weft.client();
            wire.keys.iter().for_each(|key| client.must_nil(&format!("GET {key}")));
        }
        wire
    }

    /// The values of the keys, read directly from the shards.
    pub(super) fn on_shards(&self) -> Vec<Reply> {
        let pairs = self.shards.servers().iter().zip(&self.keys);
        pairs.map(|(server, key)| server.client().call(&format!("GET {key}"))).collect()
    }
}

/// The call of `script` on the wire.
pub(super) fn call_of(script: Script) -> String {
    let [verb, script] = script.head();
    format!("{verb}\r\n${}\r\n{script}", script.len())
}
