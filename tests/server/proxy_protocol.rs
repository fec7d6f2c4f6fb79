//! Clients behind a load balancer that speaks the PROXY protocol: weft knows their addresses, and refuses connections without the header.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use crate::support::{Authority, Flavor, Mode, PATIENCE, Shards, Weft, read_some, reserved_port, venv};

const LINE: &str = "PROXY TCP4 192.0.2.7 192.0.2.8 4711 6380\r\n";
const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// All that weft answers to a connection on which `parts` are sent one after the other.
fn answer(address: SocketAddr, parts: &[&[u8]]) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_nodelay(true).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    // weft may have closed the connection before the last part.
    let _ = parts.iter().try_for_each(|part| stream.write_all(part));
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy_owned(answer)
}

#[test]
fn clients_have_the_addresses_that_the_header_names() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let (port, _reservation) = reserved_port();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut weft = Weft::setup(&shards).also_listening_on(&format!("proxy:{address}")).start();
    let mut silent = TcpStream::connect(address).unwrap();
    silent.write_all(b"PROXY TCP4").unwrap();

    let request = "AUTH nobody wrong\r\nCLIENT INFO\r\nACL LOG 1\r\nQUIT\r\n".as_bytes();
    // The header names 12 bytes of addresses, and 300 bytes of other facts.
    let v4 = [SIGNATURE, &[0x21, 0x11, 1, 56, 192, 0, 2, 7, 192, 0, 2, 8, 0x12, 0x67, 0x18, 0xEC], &[4; 300]].concat();
    let bytes: Vec<&[u8]> = LINE.as_bytes().chunks(1).collect();
    for parts in [&[LINE.as_bytes(), request][..], &[&v4, request], &[&[&v4, request].concat()], &[&bytes[..], &[request]].concat()] {
        let told = answer(address, parts);
        assert_eq!(told.matches("addr=192.0.2.7:4711 laddr=192.0.2.8:6380 ").count(), 2, "in CLIENT INFO and in ACL LOG: {told}");
    }
    let local = [SIGNATURE, &[0x20, 0, 0, 0]].concat();
    for header in [b"PROXY UNKNOWN\r\n", &local[..]] {
        let told = answer(address, &[header, request]);
        assert_eq!(told.matches(&format!(" laddr={address} ")).count(), 2, "{told}");
    }

    for header in ["PING\r\n", "*1\r\n$4\r\nPING\r\n", "PROXY TCP4 192.0.2.7\r\n", &"PROXY TCP4 ".repeat(20)] {
        assert_eq!(answer(address, &[header.as_bytes(), request]), "", "{header}");
    }
    silent.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_eq!(read_some(&silent, &mut [0]).unwrap(), 0, "a header has a deadline");
    let log = weft.process().log();
    assert!(log.contains("the connection does not begin with a header of the PROXY protocol"), "{log}");
    weft.client().must_bulk("PING x", "x");
}

#[test]
fn tls_begins_behind_the_header() {
    let (shards, authority) = (Shards::start(Mode::Static, Flavor::main(), 1), Authority::new());
    authority.issue("weft");
    let (port, _reservation) = reserved_port();
    let setup = Weft::setup(&shards).also_listening_on(&format!("proxy:tls:127.0.0.1:{port}")).set("tls_auth_clients", "no");
    let setup = setup.set("tls_cert_file", authority.file("weft.crt").display()).set("tls_key_file", authority.file("weft.key").display());
    let _weft = setup.start();
    let program = "
import socket, ssl, sys
stream = socket.create_connection(('127.0.0.1', int(sys.argv[1])))
stream.sendall(sys.argv[2].encode())
secured = ssl.create_default_context(cafile=sys.argv[3]).wrap_socket(stream, server_hostname='localhost')
secured.sendall(b'CLIENT INFO\\r\\nQUIT\\r\\n')
print(secured.makefile().read())
";
    let output = venv("python").args(["-c", program, &port.to_string(), LINE]).arg(authority.file("ca.crt")).output().unwrap();
    let told = String::from_utf8_lossy(&output.stdout);
    assert!(told.contains("addr=192.0.2.7:4711 laddr=192.0.2.8:6380 "), "{told}{}", String::from_utf8_lossy(&output.stderr));
}
