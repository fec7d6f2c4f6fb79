//! The `weft` binary: arguments in, exit code out.

use std::process::ExitCode;

use clap::Parser as _;
use weft::cli::{self, Cli};

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(mut error) => {
            cli::hide_passwords(&mut error);
            cli::suggest_option(&mut error);
            // This includes --help and --version, which are no errors. If they cannot be printed, there is no reader.
            let _ = error.print();
            cli::explain_help(&error);
            return if error.use_stderr() { ExitCode::from(cli::EXIT_USAGE) } else { ExitCode::SUCCESS };
        }
    };
    match cli.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            weft::telemetry::fatal(&cli::without_passwords(&format!("{error:#}")));
            ExitCode::from(cli::exit_code(&error))
        }
    }
}
