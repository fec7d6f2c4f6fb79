//! Moves money exactly once, whatever fails on the way: `cargo run --example transfer URL ID FROM TO AMOUNT`

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use redis::{Client, RedisError, Value};

const TRANSIENT: [&str; 7] = ["LOCKWAIT", "UNAVAILABLE", "NOREPLICAS", "UNKNOWN", "TXNLOST", "TXNPENDING", "TXNUNCONFIRMED"];

/// Returns false if an earlier try has made the transfer.
fn transfer(client: &Client, id: &str, from: &str, to: &str, amount: i64) -> Result<bool> {
    ensure!(amount > 0 && from != to, "a transfer needs two accounts and an amount above 0");
    let done = format!("done:{id}");
    let mut connection = client.get_connection()?;
    connection.set_read_timeout(Some(Duration::from_secs(15)))?;
    loop {
        // The marker is read last: if the balances show an earlier try, so does the marker.
        let debited: Option<String> = redis::cmd("GET").arg(from).query(&mut connection)?;
        let credited: Option<String> = redis::cmd("GET").arg(to).query(&mut connection)?;
        if redis::cmd("EXISTS").arg(&done).query::<bool>(&mut connection)? {
            return Ok(false);
        }
        let funds = balance(debited.as_deref())?;
        ensure!(funds >= amount, "insufficient funds");
        let sum = balance(credited.as_deref())?.checked_add(amount).context("the balance would overflow")?;
        // `atomic()` would send a bare EXEC, so the transaction is spelt out.
        // Redis has no rollback, so it has only commands that no value can make fail.
        let mut pipe = redis::pipe();
        pipe.cmd("MULTI").set(from, funds - amount).set(to, sum).set_ex(&done, 1, 3600);
        pipe.cmd("EXEC").arg("NX").arg(&done).arg(unchanged(from, debited.as_deref())).arg(unchanged(to, credited.as_deref()));
        if pipe.query::<Vec<Value>>(&mut connection)?.pop() != Some(Value::Nil) {
            return Ok(true);
        }
    }
}

fn balance(value: Option<&str>) -> Result<i64> {
    value.unwrap_or("0").parse::<i64>().context("a balance is not an integer")
}

fn unchanged<'a>(key: &'a str, value: Option<&'a str>) -> Vec<&'a str> {
    match value {
        Some(value) => vec!["IFEQ", key, value],
        None => vec!["NX", key],
    }
}

fn is_transient(error: &RedisError) -> bool {
    error.is_io_error() || TRANSIENT.iter().any(|code| error.to_string().contains(code))
}

/// Tries until it gets an answer. All tries must end long before the marker expires.
pub(crate) fn run(arguments: &[String]) -> Result<&'static str> {
    let [url, id, from, to, amount] = arguments else { bail!("usage: transfer URL ID FROM TO AMOUNT") };
    let client = Client::open(url.as_str())?;
    for _ in 0..30 {
        match transfer(&client, id, from, to, amount.parse()?) {
            Ok(is_new) => return Ok(if is_new { "moved" } else { "moved before" }),
            Err(error) if error.downcast_ref::<RedisError>().is_some_and(is_transient) => eprintln!("trying again: {error}"),
            Err(error) => return Err(error),
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    bail!("no answer; run it again with the same id")
}

fn main() -> Result<()> {
    println!("{}", run(&Vec::from_iter(std::env::args().skip(1)))?);
    Ok(())
}
