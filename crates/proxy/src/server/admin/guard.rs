//! Who gets the data of the console, and who may change something.
//!
//! `/metrics` and the probes are for everyone who reaches the port, and tell nothing about clients. The console's data has names of keys and
//! clients. So it needs what a client needs, and more, because browsers carry requests of other sites' pages:
//!
//! | what could go wrong | what prevents it |
//! |---|---|
//! | a page of another site sends a request | `Sec-Fetch-Site`, or `Origin` where the browser does not send that |
//! | a form or an image of another site changes something | changes need [`CHANGE_HEADER`], which only a script of this page can send |
//! | another site's name leads to this address (DNS rebinding) | `Host` has to be an IP address, `localhost` or this machine's name |
//! | the browser adds a password by itself | the page sends it, and no answer asks the browser for one |
//! | there is no password | only this machine may look, and nothing can be changed |
//!
//! Resolving a transaction requires a user with a password and permission for WEFT TXN. The browser keeps a login in the tab's session
//! storage.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{AUTHORIZATION, HOST, HeaderName, ORIGIN};
use hyper::http::uri::Authority;
use hyper::{HeaderMap, StatusCode, Uri};

use crate::clients::PeerAddr;
use crate::commands::operator::console::{Operator, OperatorRefusal};
use crate::commands::operator::sight::Sight;
use crate::server::Shared;

/// A refusal: the status, and the reason in words.
pub(super) type Refusal = (StatusCode, String);

/// A request for the console's data, from `peer`.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) headers: &'a HeaderMap,
    pub(super) peer: PeerAddr,
}

impl<'a> Caller<'a> {
    /// Whether the caller may see what `commands` tell a client.
    pub(super) fn may_see(self, shared: &Shared, commands: &[&[&str]]) -> Result<Sight, Refusal> {
        self.comes_from_here()?;
        self.has_rights(shared, commands, false).map_err(told)
    }

    /// Whether the caller may change what `command` changes.
    pub(super) fn may_change(self, shared: &Shared, command: &[&str]) -> Result<Sight, Refusal> {
        self.comes_from_here()?;
        if !self.headers.contains_key(CHANGE_HEADER) {
            return Err((StatusCode::FORBIDDEN, format!("A request that changes something needs the header {CHANGE_HEADER}.")));
        }
        self.has_rights(shared, &[command], true).map_err(told)
    }

    /// Whether the caller's user has the rights to `commands`, and a password if they change something.
    pub(super) fn has_rights(self, shared: &Shared, commands: &[&[&str]], changes: bool) -> Result<Sight, OperatorRefusal> {
        let login = self.login();
        let operator = Operator {
            login: login.as_ref().map(|(user, password)| (&user[..], &password[..])),
            is_local: self.peer.host().is_none_or(|host| host.is_loopback()),
            address: &self.peer.to_string(),
        };
        shared.users.check_operator(operator, commands, changes)
    }

    /// Whether the request has a password.
    pub(super) fn is_logged_in(self) -> bool {
        self.headers.contains_key(AUTHORIZATION)
    }

    /// Whether it comes from the console's own page, or from no page at all.
    fn comes_from_here(self) -> Result<(), Refusal> {
        let Some(host) = self.text(&HOST).and_then(|host| host.parse::<Authority>().ok()).filter(|host| is_own(host.host())) else {
            let text = "Open this page by the IP address of the machine, by its name, or as localhost.";
            return Err((StatusCode::MISDIRECTED_REQUEST, text.to_owned()));
        };
        let is_own_page = match (self.text(&SITE), self.headers.get(ORIGIN)) {
            (Some(site), _) => matches!(site, "same-origin" | "none"),
            (None, Some(origin)) => {
                origin.to_str().is_ok_and(|origin| origin.parse::<Uri>().is_ok_and(|uri| uri.authority() == Some(&host)))
            }
            (None, None) => !self.headers.contains_key(&SITE),
        };
        if is_own_page { Ok(()) } else { Err((StatusCode::FORBIDDEN, "Pages of other sites get nothing here.".to_owned())) }
    }

    fn text(self, name: &HeaderName) -> Option<&'a str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The user and the password. No user is the default user.
    fn login(self) -> Option<(Vec<u8>, Vec<u8>)> {
        let header = self.headers.get(AUTHORIZATION)?.as_bytes();
        let text = header.split_at_checked(BASIC.len()).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(BASIC.as_bytes()));
        // What cannot be read is a wrong password.
        let text = text.and_then(|(_, text)| STANDARD.decode(text.trim_ascii()).ok()).unwrap_or_default();
        let colon = text.iter().position(|byte| *byte == b':').unwrap_or(0);
        let user = if colon == 0 { b"default" } else { &text[..colon] };
        Some((user.to_vec(), text.get(colon + 1..).unwrap_or_default().to_vec()))
    }
}

/// Whether `host` cannot be a name that another site has pointed here.
fn is_own(host: &str) -> bool {
    let is_address = host.trim_start_matches('[').trim_end_matches(']').parse::<std::net::IpAddr>().is_ok();
    let is_machine = || weft_settings::platform::host_name().eq_ignore_ascii_case(host);
    is_address || host.eq_ignore_ascii_case("localhost") || is_machine()
}

fn told(refusal: OperatorRefusal) -> Refusal {
    match refusal {
        OperatorRefusal::NoLogin => (StatusCode::UNAUTHORIZED, "This weft has a password.".to_owned()),
        OperatorRefusal::WrongLogin => (StatusCode::UNAUTHORIZED, "The user or the password is wrong.".to_owned()),
        OperatorRefusal::NoPasswordSet => (StatusCode::FORBIDDEN, NO_PASSWORD.to_owned()),
        OperatorRefusal::Denied(command) => (StatusCode::FORBIDDEN, format!("This user has no permission to run '{command}'.")),
    }
}

/// The scheme of the header with the password.
const BASIC: &str = "basic ";

const SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The header of requests that change something. A form cannot send it. A script of another site could only after asking, and no answer
/// allows it.
pub(super) const CHANGE_HEADER: &str = "x-weft-console";

const NO_PASSWORD: &str = "Without a password, only this machine may look, and nothing can be changed here.";

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    fn from_here(headers: &[(&'static str, &str)]) -> bool {
        let field = |(name, value): &(&'static str, &str)| Some((HeaderName::from_static(name), HeaderValue::from_str(value).ok()?));
        let headers: HeaderMap = headers.iter().filter_map(field).collect();
        Caller { headers: &headers, peer: PeerAddr::Unix("") }.comes_from_here().is_ok()
    }

    #[test]
    fn only_the_page_itself_and_programs_are_served() {
        for host in ["127.0.0.1:9380", "[::1]:9380", "LOCALHOST", "10.1.2.3"] {
            assert!(from_here(&[("host", host)]), "{host}");
            assert!(from_here(&[("host", host), ("origin", &format!("http://{host}"))]), "{host}");
        }
        for host in ["example.com", "127.0.0.1.example.com:9380", "", "@", "localhost.example.com"] {
            assert!(!from_here(&[("host", host)]), "{host}");
        }
        let at_home = ("host", "127.0.0.1:9380");
        for (site, is_served) in [("same-origin", true), ("none", true), ("same-site", false), ("cross-site", false), ("", false)] {
            assert_eq!(from_here(&[at_home, ("sec-fetch-site", site)]), is_served, "{site}");
        }
        for origin in ["http://example.com", "http://127.0.0.1:9381", "null", ""] {
            assert!(!from_here(&[at_home, ("origin", origin)]), "{origin}");
        }
        assert!(!from_here(&[]));
    }

    #[test]
    fn a_login_is_read_as_http_has_it() {
        let login = |text: &str| {
            let headers: HeaderMap = HeaderValue::from_str(text).into_iter().map(|value| (AUTHORIZATION, value)).collect();
            Caller { headers: &headers, peer: PeerAddr::Unix("") }.login().unwrap_or_default()
        };
        let pair = |user: &str, password: &str| (user.as_bytes().to_vec(), password.as_bytes().to_vec());
        assert_eq!(login("Basic YWxpY2U6c2U6c2FtZQ=="), pair("alice", "se:same"));
        assert_eq!(login("basic OnNlc2FtZQ=="), pair("default", "sesame"));
        for wrong in ["", "Basic", "Basic ", "Basic !", "Bearer YWxpY2U6c2VzYW1l"] {
            assert_eq!(login(wrong).1, b"", "{wrong}");
        }
    }
}
