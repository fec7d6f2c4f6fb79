//! The targets of the comparison. A target knows its program and how to start it. Each file explains one program's configuration.

mod envoy;
mod predixy;
mod redis_server;
mod twemproxy;
pub(crate) mod weft;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) use self::weft::{quiet as quiet_weft, with_admin as weft_with_admin};

/// A column of the comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Target {
    /// The server itself.
    Direct,
    Twemproxy,
    Envoy,
    Predixy,
    /// Another build of weft, strict.
    Earlier,
    WeftStrict,
    WeftRelaxed,
}

/// A target's part in the comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Direct,
    Peer,
    Ours,
}

/// Where a proxy listens, and which shards it stands before.
#[derive(Debug)]
pub(crate) struct Site<'a> {
    pub(crate) listen: SocketAddr,
    pub(crate) shards: &'a [SocketAddr],
    /// The shards are the nodes of a cluster.
    pub(crate) is_cluster: bool,
    pub(crate) workers: usize,
    /// The directory for its configuration.
    pub(crate) directory: &'a Path,
}

impl Target {
    pub(crate) const ALL: [Self; 7] =
        [Self::Direct, Self::Twemproxy, Self::Envoy, Self::Predixy, Self::Earlier, Self::WeftStrict, Self::WeftRelaxed];

    /// The name on the command line, in the table and in the JSON.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Twemproxy => "twemproxy",
            Self::Envoy => "envoy",
            Self::Predixy => "predixy",
            Self::Earlier => "earlier",
            Self::WeftStrict => "weft-strict",
            Self::WeftRelaxed => "weft-relaxed",
        }
    }

    /// Whether it takes part in a run before a cluster, or before independent servers.
    pub(crate) fn serves(self, is_cluster: bool) -> bool {
        match self {
            Self::Twemproxy => !is_cluster,
            Self::Predixy => is_cluster && self.program().is_ok(),
            Self::Earlier => self.program().is_ok(),
            Self::Direct | Self::Envoy | Self::WeftStrict | Self::WeftRelaxed => true,
        }
    }

    pub(crate) fn role(self) -> Role {
        match self {
            Self::Direct => Role::Direct,
            Self::Twemproxy | Self::Envoy | Self::Predixy | Self::Earlier => Role::Peer,
            Self::WeftStrict | Self::WeftRelaxed => Role::Ours,
        }
    }

    /// The path of the program. An error says how to get it.
    pub(crate) fn program(self) -> anyhow::Result<PathBuf> {
        match self {
            Self::Direct => redis_server::program(),
            Self::Twemproxy => twemproxy::program(),
            Self::Envoy => envoy::program(),
            Self::Predixy => predixy::program(),
            Self::Earlier => weft::earlier(),
            Self::WeftStrict | Self::WeftRelaxed => Ok(weft::program()),
        }
    }

    /// The proxy before `site.shards`. `None` for `Direct`, whose address is the first of these.
    pub(crate) fn proxy(self, site: &Site<'_>) -> anyhow::Result<Option<Command>> {
        match self {
            Self::Direct => Ok(None),
            Self::Twemproxy => twemproxy::command(site).map(Some),
            Self::Envoy => envoy::command(site).map(Some),
            Self::Predixy => predixy::command(site).map(Some),
            Self::Earlier | Self::WeftStrict => weft::command(self.program()?, site, "strict", "").map(Some),
            Self::WeftRelaxed => weft::command(weft::program(), site, "relaxed", "").map(Some),
        }
    }

    /// The argument that makes the program print its version.
    pub(crate) fn version_argument(self) -> &'static str {
        if self == Self::Twemproxy { "-V" } else { "--version" }
    }
}

/// The program that is measured as weft.
pub(crate) fn weft_program() -> PathBuf {
    weft::program()
}

/// A plain server that listens on `address`.
pub(crate) fn shard(address: SocketAddr, directory: &Path) -> anyhow::Result<Command> {
    redis_server::command(address, directory)
}
