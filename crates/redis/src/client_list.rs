//! Reads a server's reply to CLIENT LIST or CLIENT INFO: a line for each client, with fields such as `id=7 name=app`.
//!
//! A server refuses names with blanks, so a blank always ends a field.

/// The clients in `list`.
pub fn clients(list: &str) -> impl Iterator<Item = Client<'_>> {
    list.lines().map(Client)
}

/// One line of the list.
#[derive(Clone, Copy, Debug)]
pub struct Client<'a>(&'a str);

impl<'a> Client<'a> {
    /// The value of the field `name`, if the server has such a field.
    pub fn get(self, name: &str) -> Option<&'a str> {
        self.0.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
    }

    /// The value of the field `name`; empty if there is none.
    pub fn field(self, name: &str) -> &'a str {
        self.get(name).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_found_by_its_whole_name() {
        let list = Vec::from_iter(clients("id=7 laddr=b:2 addr=a:1 name=x=y idle=3\nid=8 name= lib-name=l\n"));
        assert_eq!(["id", "addr", "name", "lib-name"].map(|name| list[0].get(name)), [Some("7"), Some("a:1"), Some("x=y"), None]);
        assert_eq!((list.len(), list[1].get("name"), list[1].field("addr")), (2, Some(""), ""));
    }
}
