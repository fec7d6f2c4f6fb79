//! Whether a change of a user takes anything away.
//!
//! The comparison errs on one side only: a key pattern that is replaced by a wider one counts as lost, unless the wider one is `*`.

use bytes::Bytes;

use super::selector::Selector;
use super::user::User;
use crate::command::Needs;

impl User {
    /// Whether this user accepts every login, and may do everything, that `former` does.
    pub fn covers(&self, former: &Self) -> bool {
        let keeps_passwords = !former.is_open && former.passwords.iter().all(|hash| self.passwords.contains(hash));
        let is_kept = |old: &Selector| self.selectors.iter().any(|new| new.covers(old));
        (self.is_on || !former.is_on) && (self.is_open || keeps_passwords) && former.selectors.iter().all(is_kept)
    }
}

impl Selector {
    fn covers(&self, former: &Self) -> bool {
        let has_key = |(needs, pattern): &(Needs, Bytes)| self.keys.iter().any(|(rights, own)| own == pattern && rights.contains(*needs));
        let keeps_keys = self.all_keys || !former.all_keys && former.keys.iter().all(has_key);
        let has_channel = |channel: &Bytes| self.channels.contains(channel);
        let keeps_channels = self.all_channels || !former.all_channels && former.channels.iter().all(has_channel);
        let keeps_databases = self.databases.as_ref().is_none_or(|own| former.databases.as_ref().is_some_and(|old| own.is_superset(old)));
        keeps_keys && keeps_channels && keeps_databases && self.commands.cover(&former.commands)
    }
}

/// Whether `rule` can take something away from some user, other than by giving it a first password.
pub fn is_restrictive(rule: &[u8]) -> bool {
    let rule = rule.to_ascii_lowercase();
    ["-", "<", "!", "off", "reset", "nocommands", "clearselectors", "db="].iter().any(|start| rule.starts_with(start.as_bytes()))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn covers(former: &str, change: &str) -> bool {
        let changed = |mut user: User, rules: &str| {
            rules.split(',').for_each(|rule| user.apply(rule.as_bytes()).unwrap());
            user
        };
        let former = changed(User::new(Bytes::new()), former);
        changed(former.clone(), change).covers(&former)
    }

    #[test]
    fn every_kind_of_loss_is_found() {
        let user = "on,>a,%R~k,&c,db=0,+get,+select|0,+json.get,(+set ~s)";
        for gain in [">b", "nopass", "~k", "allkeys", "&d", "alldbs", "+@all", "+@read", "+select", "(+del)", &format!("reset,{user}")] {
            assert!(covers(user, gain), "{gain}");
        }
        for loss in
            ["off", "<a", "resetpass,>b", "resetkeys,%W~k", "resetchannels", "db=1", "-get", "-select", "-json.get", "clearselectors"]
        {
            assert!(!covers(user, loss), "{loss}");
        }
        assert!(!covers("nopass", ">a") && !covers("+@all", "-json.set") && covers("+@all,-@admin", "+config|get"));
    }
}
