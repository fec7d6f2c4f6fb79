//! Keeps the passwords of the command line out of errors. A URL with one may be given in place of any value.

use clap::error::{ContextKind, ContextValue};

/// Takes the user and the password out of the word that `error` repeats.
pub fn hide_passwords(error: &mut clap::Error) {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
        if let Some(ContextValue::String(word)) = error.get(kind) {
            error.insert(kind, ContextValue::String(without_passwords(word)));
        }
    }
}

/// `text` with `***` in place of each login that the command line has.
pub fn without_passwords(text: &str) -> String {
    let words = Vec::from_iter(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    words.iter().flat_map(|word| logins(word)).fold(text.to_owned(), |text, (lead, login)| {
        // An option may have cut its value at a character of the password.
        let cuts = login.rmatch_indices([',', '@', '=']).map(|(at, _)| at).filter(|at| *at > 1);
        std::iter::once(login.len())
            .chain(cuts)
            .fold(text, |text, end| text.replace(&format!("{lead}{}", &login[..end]), &format!("{lead}***")))
    })
}

/// The logins in `word`, each with the text that leads it in: of `scheme://login@host`, `user:password@host`, `?password=…`, and
/// of PostgreSQL's `key=value` pairs.
fn logins(word: &str) -> impl Iterator<Item = (&'static str, &str)> {
    let before_host = word.rsplit_once('@').map_or("", |(before, _)| before);
    let in_front = ["://", ":"].into_iter().find_map(|lead| Some((lead, before_host.split_once(lead)?.1)));
    let behind = ["password=", "pass=", "auth="].into_iter().filter_map(|lead| Some((lead, word.split_once(':')?.1.split_once(lead)?.1)));
    let in_pairs = word.strip_prefix("password=").or(word.split_once(" password=").map(|(_, rest)| rest)).map(|rest| ("password=", rest));
    in_front.into_iter().chain(behind).chain(in_pairs).filter(|(_, login)| !login.is_empty())
}
