//! The two forms of libpq's connection strings: a URL, and `key=value` pairs.
//!
//! `tokio-postgres` reads both too, but it refuses options that it lacks, and divides some URLs in other places than libpq does.

use percent_encoding::percent_decode_str;

/// Options with their values, in the order of the text.
pub(super) type Pairs = Vec<(String, String)>;

pub(super) fn url_without_scheme(text: &str) -> Option<&str> {
    let (scheme, rest) = text.split_once("://")?;
    ["postgres", "postgresql"].iter().any(|known| scheme.eq_ignore_ascii_case(known)).then_some(rest)
}

/// `None` if the text has neither form.
pub(super) fn parse(text: &str) -> Option<Pairs> {
    url_without_scheme(text).map_or_else(|| parse_pairs(text), parse_url)
}

/// Reads `user:password@host:port,host:port/dbname?key=value&key=value`, of which each part may be missing.
fn parse_url(url: &str) -> Option<Pairs> {
    let (login, rest) = url.split_once('@').filter(|(login, _)| !login.contains('/')).unwrap_or(("", url));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (servers, dbname) = rest.split_once('/').unwrap_or((rest, ""));
    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for server in servers.split(',') {
        let (host, port) = match server.strip_prefix('[') {
            Some(bracketed) => bracketed.split_once("]:").or_else(|| Some((bracketed.strip_suffix(']')?, "")))?,
            None => server.split_once(':').unwrap_or((server, "")),
        };
        hosts.push(host);
        ports.push(port);
    }
    let hosts = hosts.join(",");
    let ports = ports.join(",");
    let mut pairs = Vec::new();
    for (key, value) in [("user", user), ("password", password), ("host", hosts.as_str()), ("port", ports.as_str()), ("dbname", dbname)] {
        if !value.is_empty() {
            pairs.push((key.to_owned(), decode(value)?));
        }
    }
    for option in query.split('&').filter(|option| !option.is_empty()) {
        // libpq takes this form of JDBC too.
        let option = if option == "ssl=true" { "sslmode=require" } else { option };
        let (key, value) = option.split_once('=')?;
        pairs.push((decode(key)?, decode(value)?));
    }
    Some(pairs)
}

fn decode(text: &str) -> Option<String> {
    Some(percent_decode_str(text).decode_utf8().ok()?.into_owned())
}

fn parse_pairs(mut text: &str) -> Option<Pairs> {
    let mut pairs = Vec::new();
    while !text.trim().is_empty() {
        let (key, rest) = text.split_once('=')?;
        let key = key.trim();
        if !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return None;
        }
        let (value, after) = first_value(rest.trim_start())?;
        pairs.push((key.to_owned(), value));
        text = after;
    }
    Some(pairs)
}

/// The value with which `text` begins, without quotes and escapes, and the text after it. `None` if its quote is not closed.
fn first_value(text: &str) -> Option<(String, &str)> {
    let is_quoted = text.starts_with('\'');
    let mut chars = text[usize::from(is_quoted)..].chars();
    let mut value = String::new();
    while let Some(c) = chars.next() {
        match c {
            '\\' => value.extend(chars.next()),
            '\'' if is_quoted => return Some((value, chars.as_str())),
            _ if c.is_whitespace() && !is_quoted => return Some((value, chars.as_str())),
            _ => value.push(c),
        }
    }
    (!is_quoted).then_some((value, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_divided_as_libpq_divides_them() {
        let cases = [
            ("postgres://u:a?b@h/d?sslrootcert=/a%20b'&ssl=true", "user=u|password=a?b|host=h|dbname=d|sslrootcert=/a b'|sslmode=require"),
            ("postgresql://h:1/d?application_name=a@b", "host=h|port=1|dbname=d|application_name=a@b"),
            ("postgres://[::1]:1,%2Frun,[::2]", "host=::1,/run,::2|port=1,,"),
            (
                r"password='x sslmode=disable' sslmode = require a='/a b\''host=h",
                "password=x sslmode=disable|sslmode=require|a=/a b'|host=h",
            ),
        ];
        for (text, expected) in cases {
            let pairs = Vec::from_iter(parse(text).into_iter().flatten().map(|(key, value)| format!("{key}={value}")));
            assert_eq!(pairs.join("|"), expected);
        }
    }
}
