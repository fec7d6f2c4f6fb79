//! `weft dev` uses only servers that it has started.

use std::process::Command;

use crate::support::{Flavor, Server, binary, reserved_port};

#[test]
fn a_taken_port_stops_it_before_it_starts_or_writes_anything() {
    let other = Server::start(Flavor::main(), &[]);
    let taken = other.address().port().to_string();
    let (free, _reservation) = reserved_port();
    let free = free.to_string();
    for (listen, admin, remedy) in [(&taken, &free, "`--listen PORT`, or `make run PORT="), (&free, &taken, "`--admin PORT`")] {
        let output = Command::new(binary()).args(["dev", "--demo", "--listen", listen, "--admin", admin]).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "");
        assert!(error.contains(&format!("cannot listen on {}", other.address())) && error.contains(remedy), "{error}");
        // It must not rely on a refusal of the kernel, which macOS does not always give.
        assert!(error.contains("a server that accepts connections"), "{error}");
        other.client().must_int("DBSIZE", 0);
    }
}
