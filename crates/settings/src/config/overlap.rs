//! Finds two settings that listen at the same place. At a start the kernel does that, but `weft check` binds nothing.

use std::net::SocketAddr;
use std::path::Path;

use super::{Config, ConfigError, Endpoint, error_at, socket_address};

impl Config {
    /// Refuses a port or a socket that the file at `path` uses twice. It resolves no name.
    pub fn check_overlaps(&self, path: &Path) -> Result<(), ConfigError> {
        let mut earlier: Vec<SocketAddr> = Vec::new();
        for place in self.listen.endpoints.iter().map(Endpoint::place) {
            let error = |key: &str| error_at(path, key, format!("it overlaps {place} of `listen`"), "change one of the two".into());
            if matches!(place, Endpoint::Unix(socket) if self.hand_over.as_ref() == Some(socket)) {
                return Err(error("hand_over"));
            }
            let Some(address) = socket_address(&place.to_string()) else { continue };
            if self.admin.is_some_and(|admin| overlap(admin, address)) {
                return Err(self.options.locate(error("admin")));
            }
            // Beside another endpoint with its port, weft keeps `[::]` to IPv6.
            if let Some(other) = earlier.iter().find(|other| other.is_ipv6() == address.is_ipv6() && overlap(**other, address)) {
                let error = error_at(path, "listen", format!("{place} overlaps {other}"), "keep one of the two".into());
                return Err(self.options.locate(error));
            }
            earlier.push(address);
        }
        Ok(())
    }
}

fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let covers = |wide: SocketAddr, narrow: SocketAddr| wide.ip().is_unspecified() && (wide.is_ipv6() || narrow.is_ipv4());
    one.port() == other.port() && one.port() != 0 && (one == other || covers(one, other) || covers(other, one))
}
