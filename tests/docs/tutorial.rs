//! Runs the commands of the tutorial and the guides as a reader would, and compares their output with what the page shows.
//!
//! Only the ports differ: each of the page's is replaced by a free one. A command that ends in `&` goes on in the background. The next one waits
//! until the port listens that it names, and until it has printed what the page shows.

use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::Command;

use super::read;
use crate::support::{PATIENCE, Process, binary, eventually, in_tests, reserved_port, without_test_variables};

#[test]
fn the_tutorial_shows_what_its_commands_print() {
    must_print_what_it_shows(read("docs/start/tutorial.md"), "WEFT_FAILPOINT");
}

#[test]
fn the_guide_from_one_redis_to_shards_does() {
    must_print_what_it_shows(read("docs/operate/migrate.md"), "--finish");
}

#[test]
fn the_guide_to_backup_and_restore_does() {
    must_print_what_it_shows(read("docs/operate/backup.md"), "weft restore");
}

#[test]
fn the_examples_for_applications_work() {
    let pages = ["keys", "scripts", "clients", "transactions"].map(|name| read(&format!("docs/use/{name}.md")));
    must_print_what_it_shows(tutorial_until("## 2.") + &pages.concat(), "import redis");
}

#[test]
fn troubleshooting_finds_the_cause_of_a_lockwait() {
    let fault = "```console\n$ redis-cli -p 7002 SHUTDOWN NOSAVE > shutdown.log\n```\n";
    must_print_what_it_shows(tutorial_until("## 4.") + fault + &read("docs/operate/troubleshooting.md"), "LIST PREPARED");
}

/// The first steps of the tutorial, which start the servers for a page that has none of its own.
fn tutorial_until(heading: &str) -> String {
    read("docs/start/tutorial.md").split_once(heading).unwrap().0.to_owned()
}

/// One of the commands of `page` contains `words`.
fn must_print_what_it_shows(mut page: String, words: &str) {
    let (folder, ports) = (tempfile::tempdir().unwrap(), PORTS.map(|_| reserved_port()));
    std::os::unix::fs::symlink(binary().canonicalize().unwrap(), folder.path().join("weft")).unwrap();
    // A free port is between 10000 and 32000, so it begins like none of the page's, and is not replaced again.
    for (shown, (port, _)) in PORTS.iter().zip(&ports) {
        page = page.replace(&format!(" {shown} "), &format!(" {port} ")).replace(&format!(":{shown}"), &format!(":{port}"));
    }

    let steps = steps(&page);
    assert!(steps.iter().any(|step| step.command.contains(words)), "the commands of the page are found");
    let mut servers = Vec::new();
    for (number, Step { command, shown }) in steps.iter().enumerate() {
        let log = folder.path().join(format!("step-{number}.out"));
        if let Some(server) = command.trim_end().strip_suffix('&') {
            servers.push(Process::start(command, shell(folder.path(), &format!("exec env {server}")), log));
            // A weft without a port in its command has the usual one in its file.
            let (port, _) = ports.iter().find(|(port, _)| server.contains(&port.to_string())).unwrap_or(&ports[0]);
            eventually(PATIENCE, &format!("{server}listens"), || TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_ok());
            eventually(PATIENCE, &format!("{server}prints {shown}"), || {
                shown.is_empty() || fits(shown, &comparable(&servers.last().unwrap().log()))
            });
        } else {
            let mut process = Process::start(command, shell(folder.path(), command), log);
            process.must_exit();
            let printed = comparable(&process.log());
            assert!(fits(shown, &printed), "$ {command}prints\n{printed}but the page shows\n{shown}");
        }
    }
}

/// A command of the page with its here-document, and the output below it. Each line of both ends with a line break.
struct Step {
    command: String,
    shown: String,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for (language, block) in page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n')) {
        // A block of Python that connects is a whole program. It asserts its results, and prints nothing.
        if language == "python" && block.contains("redis://") {
            let command = format!("'{}' <<'END'\n{block}END\n", in_tests(".venv/bin/python").display());
            steps.push(Step { command, shown: String::new() });
        }
        if language != "console" {
            continue;
        }
        let mut lines = block.split_inclusive('\n');
        while let Some(line) = lines.next() {
            let Some(mut command) = line.strip_prefix("$ ").map(str::to_owned) else {
                steps.last_mut().expect("output follows a command").shown.push_str(line);
                continue;
            };
            while line.ends_with("<<'END'\n") && !command.ends_with("\nEND\n") {
                command.push_str(lines.next().expect("the end of the here-document"));
            }
            steps.push(Step { command, shown: String::new() });
        }
    }
    steps
}

/// A shell in `folder`, where `weft` is the program under test, and `redis-cli` prints as it does on a terminal.
fn shell(folder: &Path, command: &str) -> Command {
    let mut shell = Command::new("bash");
    shell.arg("-c").arg(format!("redis-cli() {{ command redis-cli --no-raw \"$@\"; }}\n{command}")).current_dir(folder);
    without_test_variables(&mut shell);
    shell.env("PATH", format!("{}:{}", folder.display(), std::env::var("PATH").unwrap()));
    shell
}

/// The output without spaces at the ends of lines, and without the `(0.52s)` that `redis-cli` prints after a slow reply.
fn comparable(output: &str) -> String {
    let is_time = |line: &str| line.strip_circumfix('(', "s)").is_some_and(|it| it.parse::<f64>().is_ok());
    output.lines().filter(|line| !is_time(line)).flat_map(|line| [line.trim_end(), "\n"]).collect()
}

/// Whether `printed` is `shown`, with any text in the place of each `…`.
fn fits(shown: &str, printed: &str) -> bool {
    let Some((before, after)) = shown.split_once('…') else { return shown == printed };
    printed.strip_prefix(before).is_some_and(|rest| rest.char_indices().any(|(at, _)| fits(after, &rest[at..])))
}

/// The ports of the page's shards and wefts.
const PORTS: [u16; 5] = [6380, 6381, 7001, 7002, 7003];
