//! Moves money exactly once, whatever fails on the way: `cargo run --example transfer URL ID FROM TO AMOUNT`

use std::time::Duration;

use anyhow::{Result, bail};
use redis::{Client, RedisResult, Value};

const TRANSIENT: [&str; 7] = ["LOCKWAIT", "UNAVAILABLE", "NOREPLICAS", "UNKNOWN", "TXNLOST", "TXNPENDING", "TXNUNCONFIRMED"];

/// Returns false if an earlier try has made the transfer.
fn transfer(client: &Client, id: &str, from: &str, to: &str, amount: i64) -> RedisResult<bool> {
    let (mut connection, done) = (client.get_connection()?, format!("done:{id}"));
    connection.set_read_timeout(Some(Duration::from_secs(15)))?;
    // `atomic()` would send a bare EXEC, so the transaction is spelt out.
    let mut pipe = redis::pipe();
    pipe.cmd("MULTI").decr(from, amount).incr(to, amount).set_ex(&done, 1, 3600).cmd("EXEC").arg("NX").arg(&done);
    // An error among EXEC's replies fails the query too. Redis has no rollback: the other commands still apply.
    Ok(pipe.query::<Vec<Value>>(&mut connection)?.pop() != Some(Value::Nil))
}

/// Tries until it gets an answer. All tries must end long before the marker expires.
pub(crate) fn run(arguments: &[String]) -> Result<&'static str> {
    let [url, id, from, to, amount] = arguments else { bail!("usage: transfer URL ID FROM TO AMOUNT") };
    let client = Client::open(url.as_str())?;
    for _ in 0..30 {
        match transfer(&client, id, from, to, amount.parse()?) {
            Ok(is_new) => return Ok(if is_new { "moved" } else { "moved before" }),
            Err(error) if error.is_io_error() || TRANSIENT.iter().any(|code| error.to_string().contains(code)) => {
                eprintln!("trying again: {error}")
            }
            Err(error) => bail!(error),
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    bail!("no answer; run it again with the same id")
}

fn main() -> Result<()> {
    println!("{}", run(&Vec::from_iter(std::env::args().skip(1)))?);
    Ok(())
}
