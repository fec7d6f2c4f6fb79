//! Equal questions to all shards that wait together are asked once.
//!
//! Clients greet with INFO, so a fleet that reconnects sends hundreds at once, and in a cluster each names all slots. A worker therefore asks
//! one question of a kind at a time. The callers that come meanwhile wait, and the first of them asks for all.
//!
//! **Guarantee:** a caller gets only an answer whose question was asked after it came. So the answer shows all that its client had been told.
//!
//! If the caller that asks is dropped, the next one asks anew.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use tokio::sync::Mutex;
use weft_shards::upstream::reply_room;

/// The questions with answers of type `A` for which a caller waits, by their keys.
pub(crate) struct Questions<K, A>(RefCell<Vec<(K, Weak<Question<A>>)>>);

struct Question<A> {
    /// How often it was asked.
    asked: Cell<u64>,
    /// The caller that asks holds this lock.
    last: Mutex<Option<Answer<A>>>,
}

struct Answer<A> {
    /// Which asking it is from, counted from 1.
    number: u64,
    value: A,
}

impl<K, A> Default for Questions<K, A> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<K: PartialEq, A: Clone> Questions<K, A> {
    /// The result of `ask`, or of another caller's with the same `key` that has begun after this call. The `bytes` that it builds count for
    /// all clients together.
    pub(crate) async fn answer<F: Future<Output = A>>(&self, key: K, bytes: usize, ask: impl FnOnce() -> F) -> A {
        let question = self.question(key);
        let asked_before = question.asked.get();
        let mut last = question.last.lock().await;
        if let Some(answer) = last.as_ref().filter(|answer| answer.number > asked_before) {
            return answer.value.clone();
        }
        let number = question.asked.get() + 1;
        question.asked.set(number);
        // Boxed, so that those who only wait reserve no room for it.
        let value = reply_room::for_others(bytes, Box::pin(ask())).await;
        *last = Some(Answer { number, value: value.clone() });
        value
    }

    fn question(&self, key: K) -> Rc<Question<A>> {
        let mut all = self.0.borrow_mut();
        all.retain(|(_, question)| question.strong_count() > 0);
        if let Some(question) = all.iter().find(|(other, _)| *other == key).and_then(|(_, question)| question.upgrade()) {
            return question;
        }
        let question = Rc::new(Question { asked: Cell::new(0), last: Mutex::new(None) });
        all.push((key, Rc::downgrade(&question)));
        question
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::FutureExt as _;
    use futures::future::join_all;
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn those_who_come_while_a_question_is_asked_share_the_next_one() {
        let questions = Questions::default();
        let asked = &Cell::new(0);
        let ask = move || async move {
            let number = asked.replace(asked.get() + 1);
            yield_now().await;
            number
        };
        let answers = join_all(["one", "other", "one", "one"].map(|key| questions.answer(key, 0, ask))).await;
        assert_eq!(answers, [0, 1, 2, 2]);
    }

    #[tokio::test]
    async fn the_next_caller_asks_if_the_first_is_dropped() {
        let questions = Questions::default();
        let mut first = Box::pin(questions.answer((), 0, pending));
        let mut second = Box::pin(questions.answer((), 0, || async { 2 }));
        assert_eq!(first.as_mut().now_or_never(), None);
        assert_eq!(second.as_mut().now_or_never(), None);
        drop(first);
        assert_eq!(second.await, 2);
    }
}
