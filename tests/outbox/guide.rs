//! The recipes of `docs/use/outbox.md`, as they stand there. Jobs 1 to 6 are pushed, and the even ones roll back.

use std::process::Command;

use super::{Outbox, usual};
use crate::support::{Process, in_tests, venv};

/// The guide's code block in `language` that has `words`.
pub(super) fn block(language: &str, words: &str) -> String {
    let guide = std::fs::read_to_string(in_tests("../docs/use/outbox.md")).unwrap();
    let opening = format!("```{language}\n");
    let mut blocks = guide.split(&opening).skip(1).map(|rest| rest.split_once("```").unwrap().0);
    blocks.find(|block| block.contains(words)).expect(words).to_owned()
}

/// `worker` pushes the jobs, and then runs them. Each inserts its number into `done`.
fn must_run_committed_jobs(outbox: &Outbox, mut worker: Command) {
    outbox.sql.run("CREATE TABLE done (number int)");
    let _relay = outbox.relay("");
    worker.env("DATABASE", &outbox.database).env("REDIS_URL", &outbox.redis).current_dir(outbox.postgres.file(""));
    let _worker = Process::start("the worker", worker, outbox.postgres.file("worker.log"));
    outbox.sql.must_become("SELECT string_agg(number::text, ' ' ORDER BY number) FROM done", "1 3 5");
    assert_eq!(outbox.sql.value("SELECT numbered FROM weft_outbox_state"), "3");
}

#[test]
fn sidekiq_runs_the_jobs_that_commit() {
    let (_shards, _weft, outbox, _) = usual();
    let (adapter, usage) = block("ruby", "Sidekiq").split_once("\n\nsql.").map(|(a, b)| (a.to_owned(), format!("sql.{b}"))).unwrap();
    let program = format!(
        r#"require "pg"
{adapter}
class SendReceipt
  include Sidekiq::Worker
  def perform(number) = PG.connect(ENV["DATABASE"]) {{ |sql| sql.exec_params("INSERT INTO done VALUES ($1)", [number]) }}
end
sql = PG.connect(ENV["DATABASE"])
(1..6).each do |order_id|
{}
rescue IndexError
end"#,
        usage.replace("\nend", "\n  raise IndexError if order_id.even?\nend")
    );
    let mut worker = Command::new("sidekiq");
    worker.args(["--concurrency", "1", "--require", &outbox.postgres.write("jobs.rb", &program)]);
    must_run_committed_jobs(&outbox, worker);
}

#[test]
fn celery_runs_the_jobs_that_commit() {
    let (_shards, _weft, outbox, _) = usual();
    let recipe = block("python", "kombu");
    let (adapter, usage) = recipe.split_once("with sql.transaction():\n").unwrap();
    let program = format!(
        r#"import os, celery, psycopg
{adapter}
app = celery.Celery("jobs", broker=os.environ["REDIS_URL"])
sql = psycopg.connect(os.environ["DATABASE"], autocommit=True)

@app.task
def send_receipt(number):
    sql.execute("INSERT INTO done VALUES (%s)", (number,))

for order_id in range(1, 7):
  with sql.transaction(force_rollback=order_id % 2 == 0):
{usage}
app.worker_main(["worker", "--pool", "solo", "--without-mingle", "--without-gossip", "--without-heartbeat"])
"#
    );
    let mut worker = venv("python");
    worker.arg(outbox.postgres.write("jobs.py", &program));
    must_run_committed_jobs(&outbox, worker);
}

#[test]
fn its_first_row_applies() {
    let (_shards, weft, outbox, _) = usual();
    weft.client().must_ok("SET item:7 old");
    let _relay = outbox.relay("");
    outbox.sql.run(&block("sql", "COMMIT"));
    outbox.must_drain();
    weft.client().must_int("LLEN queue:mail", 1);
    weft.client().must_nil("GET item:7");
}
