//! The keys whose copies were written, whether their values have changed or not.

use std::collections::HashSet;

use bytes::{Bytes, BytesMut};

use super::CrossShardCommand;
use super::home::{Item, Worked};
use crate::command;
use crate::resp::{Limits, Request, RequestDecoder};
use crate::upstream::give_way;

/// Keys with their databases.
#[derive(Default)]
pub(super) struct Touched(HashSet<(u32, Bytes)>);

impl Touched {
    /// What `commands` and their scripts have touched.
    pub(super) async fn by(commands: &[CrossShardCommand], worked: &Worked) -> Self {
        let mut touched = Self::default();
        for (command, reply) in commands.iter().zip(&worked.replies).filter(|(command, _)| !command.is_script()) {
            touched.add(command.db, &command.request, reply).await;
        }
        for (index, notes) in &worked.notes {
            for [call, reply] in &notes.writes {
                if let Ok(Some(call)) = RequestDecoder::default().decode(&mut BytesMut::from(&call[..]), &Limits::default()) {
                    touched.add(commands[*index].db, &call, reply).await;
                }
            }
        }
        touched
    }

    /// Whether the key of `item` is among them.
    pub(super) fn has(&self, item: &Item) -> bool {
        self.0.contains(&(item.place.db, item.key.clone()))
    }

    async fn add(&mut self, db: u32, request: &Request, reply: &[u8]) {
        give_way().await;
        self.0.extend(command::touched(request, reply).into_iter().map(|key| (db, request.bytes().slice_ref(key))));
    }
}
