//! The program's build script: tells `weft --version` the commit of its source.
//!
//! It runs again only when the source changes, so a commit of docs or tests compiles nothing. `WEFT_COMMIT` replaces the question to git.

use std::process::Command;

fn main() {
    let described = || {
        let words = ["--git-dir=.git", "describe", "--always", "--dirty", "--exclude=*"];
        let output = Command::new("git").args(words).output().ok()?;
        String::from_utf8(output.stdout).ok().filter(|_| output.status.success())
    };
    let commit = std::env::var("WEFT_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(described);
    println!("cargo::rustc-env=WEFT_BUILT_FROM={}", commit.as_deref().unwrap_or("unknown commit").trim());
    println!("cargo::rerun-if-env-changed=WEFT_COMMIT");
    for source in ["Cargo.lock", "src", "crates"] {
        println!("cargo::rerun-if-changed={source}");
    }
}
