//! The SQL of `weft outbox schema`: `schema.sql`, with the limits and the commands that its check at INSERT needs.
//!
//! The tables have format 2, in `weft_outbox_state.format`, and the cursor has format 1, in its JSON. A relay applies nothing if it meets
//! another one. Empty tables, as a dump of the schema or a TRUNCATE leaves them, start a new outbox with a new cursor.

use weft_redis::command;

use crate::row::{ROW_BYTES_MAX, is_allowed};

/// The version of the tables.
pub(crate) const FORMAT: i32 = 2;

/// The SQL that creates an outbox, or migrates an older one. One that only deletes keeps no cursor, and so works with servers that evict.
pub fn schema(deletes_only: bool) -> String {
    include_str!("schema.sql")
        .replace(":deletes_only", &deletes_only.to_string())
        .replace(":row_bytes_max", &ROW_BYTES_MAX.to_string())
        .replace(":arities", &arities())
}

/// The fields of a JSON object: the arity of each command that a row may have, and 0 for the others. A subcommand is listed only if a row
/// may have it.
fn arities() -> String {
    let mut fields = Vec::new();
    for spec in command::all() {
        if is_allowed(spec) {
            fields.push(format!(r#""{}": {}"#, spec.name, spec.arity));
        } else if !spec.name.contains('|') {
            fields.push(format!(r#""{}": 0"#, spec.name));
        }
    }
    let lines = Vec::from_iter(fields.chunks(6).map(|line| format!("        {}", line.join(", "))));
    lines.join(",\n")
}
