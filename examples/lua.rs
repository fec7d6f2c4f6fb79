//! Writes each of weft's scripts, as a shard gets it, into the directory that the argument names. `make lua` runs it.
//!
//! The sandboxes keep their line breaks, and the names of their constants.

use std::path::PathBuf;
use std::{env, fs};

use anyhow::Context;
use weft_scripts::sandbox::Scope;
use weft_txn::Script;

fn main() -> anyhow::Result<()> {
    let directory = PathBuf::from(env::args_os().nth(1).context("usage: lua DIRECTORY")?);
    fs::create_dir_all(&directory)?;
    for script in Script::ALL {
        fs::write(directory.join(format!("{script:?}-{}.lua", script.sha1()).to_lowercase()), script.text())?;
    }
    for scope in [Scope::Declared, Scope::Copies, Scope::Alone] {
        for (is_checked, suffix) in [(false, ""), (true, "-checked")] {
            let text = format!("-- luacheck: globals KEYS ARGV, read globals constant\n{}", scope.linked(is_checked));
            fs::write(directory.join(format!("sandbox-{scope:?}{suffix}.lua").to_lowercase()), text)?;
        }
    }
    Ok(())
}
