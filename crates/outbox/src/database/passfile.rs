//! libpq's password file, whose lines are `host:port:dbname:user:password`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// The password of the first line that matches `login`. Like libpq, this ignores a file that is missing, or open to other users.
pub(super) fn password(file: &Path, login: [&str; 4]) -> Option<String> {
    let metadata = fs::metadata(file).ok()?;
    if !metadata.is_file() || metadata.permissions().mode() & 0o077 != 0 {
        return None;
    }
    for line in fs::read_to_string(file).ok()?.lines() {
        let mut fields = fields(line);
        if fields.len() > login.len() && fields.iter().zip(login).all(|(field, value)| field == "*" || field == value) {
            return Some(fields.swap_remove(login.len()));
        }
    }
    None
}

fn fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => field.extend(chars.next()),
            ':' => fields.push(std::mem::take(&mut field)),
            _ => field.push(c),
        }
    }
    fields.push(field);
    fields
}
