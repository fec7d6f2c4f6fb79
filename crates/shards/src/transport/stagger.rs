//! Tries the addresses of a name in turn, without waiting out a silent one, as in Happy Eyeballs (RFC 8305).

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::sleep;

/// The first success among `attempts`. The next one begins when one fails or takes long, and all begin within `limit`.
///
/// # Errors
/// Those of all attempts, in the order of `attempts`.
pub async fn first_success<T, E>(attempts: Vec<impl Future<Output = Result<T, E>>>, limit: Duration) -> Result<T, Vec<E>> {
    let delay = DELAY_MAX.min(limit.div_f64(attempts.len().max(1) as f64));
    let mut waiting = attempts.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        if let Some((index, attempt)) = waiting.next() {
            running.push(async move { (index, attempt.await) });
        }
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some((_, Ok(success))) => return Ok(success),
                Some((index, Err(error))) => errors.push((index, error)),
                None => break,
            },
            () = sleep(delay), if waiting.len() > 0 => {}
        }
    }
    errors.sort_by_key(|(index, _)| *index);
    Err(errors.into_iter().map(|(_, error)| error).collect())
}

/// The delay between two attempts that the RFC recommends.
const DELAY_MAX: Duration = Duration::from_millis(250);
