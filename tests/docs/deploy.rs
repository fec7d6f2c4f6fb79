//! The examples in `deploy/`, the image and the Makefile match the program: their configurations are valid, and it accepts their command
//! lines. The manual pages and completions in `deploy/package` are made from the command line, by `WEFT_WRITE_README=1 make test ARGS=deploy`.

use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{CommandFactory as _, Parser as _};
use clap_complete::Shell;
use weft::cli::Cli;
use weft_settings::config::Config;

#[test]
fn the_configuration_beside_the_compose_file_is_valid() {
    Config::load(&file("deploy/compose/proxy.yaml")).unwrap();
}

#[test]
fn the_socket_unit_listens_where_the_sample_does() {
    let unit = read("deploy/weft.socket");
    let address = unit.lines().find_map(|line| line.strip_prefix("ListenStream=")).unwrap();
    assert_eq!(Config::load(&file("proxy.yaml")).unwrap().listen.names(), address);
}

#[test]
fn every_command_line_is_understood() {
    let places = [
        ("deploy/weft.service", "ExecStartPre=/usr/local/bin/weft "),
        ("deploy/weft.service", "ExecStart=/usr/local/bin/weft "),
        ("Makefile", "/demo/weft "),
    ];
    for (path, beginning) in places {
        let text = read(path).replace("$(PORT)", "6380");
        let line = text.lines().find(|line| line.contains(beginning)).unwrap_or_else(|| panic!("{path} starts weft: {beginning}"));
        let arguments = line.split_once(beginning).unwrap().1.split_whitespace();
        let parsed = Cli::try_parse_from(std::iter::once("weft").chain(arguments));
        assert!(parsed.is_ok(), "{path}: {line}: {:?}", parsed.err());
    }
}

#[test]
fn the_image_uses_its_arguments_or_a_mounted_file_or_the_variables() {
    assert!(read("Dockerfile").ends_with("ENTRYPOINT [\"weft-entrypoint\"]\n"));
    let folder = tempfile::tempdir().unwrap();
    let script = read("deploy/package/entrypoint.sh").replace("/etc/weft/", "").replace("exec weft", "echo weft");
    let must_run = |upstream: &str, args: &[&str], code: i32, line: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, "entrypoint"]).args(args).env("WEFT_UPSTREAM", upstream).current_dir(&folder);
        let output = shell.output().unwrap();
        assert!(output.status.code() == Some(code) && output.stdout == line.as_bytes(), "{output:?}");
    };
    must_run("", &[], 64, "");
    must_run("redis:6379", &[], 0, "weft\n");
    std::fs::write(folder.path().join("proxy.yaml"), "").unwrap();
    must_run("redis:6379", &[], 0, "weft --config proxy.yaml\n");
    must_run("", &["doctor", "--json"], 0, "weft doctor --json\n");
}

#[test]
fn the_workflows_only_call_make_targets() {
    let makefile = read("Makefile");
    let workflows = read(".github/workflows/ci.yml") + &read(".github/workflows/release.yml");
    let commands = Vec::from_iter(workflows.lines().filter_map(|line| Some(line.split_once(" run: ")?.1)));
    assert!(commands.contains(&".ci/run"));
    for command in commands.into_iter().filter(|command| *command != ".ci/run") {
        for target in command.strip_prefix("make ").expect(command).split(' ') {
            assert!(makefile.contains(&format!("\n{target}:")), "{command}");
        }
    }
}

#[test]
fn the_manual_and_the_completions_are_those_of_the_command_line() {
    let made = tempfile::tempdir().unwrap();
    clap_mangen::generate_to(Cli::command().version(env!("CARGO_PKG_VERSION")), made.path()).unwrap();
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut Cli::command(), "weft", made.path()).unwrap();
    }
    let mut count = 0;
    for entry in std::fs::read_dir(made.path()).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let is_page = name.ends_with(".1");
        let more = if name == "weft.1" { MANUAL } else { "" };
        let text = std::fs::read_to_string(made.path().join(&name)).unwrap() + more;
        // troff cannot justify a line that a group of options fills without a space.
        let text = text.replace(".SH SYNOPSIS\n", ".SH SYNOPSIS\n.ad l\n");
        let path = file(&format!("deploy/package/{}/{name}", if is_page { "man" } else { "completions" }));
        if std::env::var_os("WEFT_WRITE_README").is_some() {
            std::fs::write(path, text).unwrap();
        } else {
            let is_current = std::fs::read_to_string(&path).is_ok_and(|there| there == text);
            assert!(is_current, "{} is out of date: WEFT_WRITE_README=1 make test ARGS=deploy", path.display());
        }
        count += 1;
    }
    assert_eq!(count, 22);
}

/// What the command line does not say about itself.
const MANUAL: &str = r#".SH FILES
.TP
/etc/weft/proxy.yaml
The configuration of the service. It documents each of its keys.
.SH SIGNALS
.TP
SIGTERM, SIGINT
Stop when all clients have been answered. A second signal closes all connections at once.
.TP
SIGHUP
Read the configuration again.
.SH EXIT STATUS
.TP
0
weft was stopped.
.TP
64
The command line or the configuration is wrong.
.TP
1
Anything else, for example a port that is in use.
"#;

fn file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(file(path)).unwrap()
}
