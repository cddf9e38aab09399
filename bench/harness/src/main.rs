//! The program that the packages install as `glimpse-bench`. It holds the load harness without the benchmark suites.

use std::{
    io::{self, Write as _},
    path::PathBuf,
    process::ExitCode,
};

use anyhow::{Context as _, Result};
use clap::{CommandFactory as _, Parser, Subcommand};

const NAME: &str = "glimpse-bench";

/// Load-test an OpenStack Image API service
#[derive(Parser)]
#[command(name = NAME, bin_name = NAME, version)]
#[command(
    after_help = "Example:\n  glimpse-bench run standard --os-cloud mycloud --html report.html"
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Harness(glimpse_harness::Command),
    /// Print a shell completion script
    #[command(after_help = "Example:\n  \
        glimpse-bench completions bash > /etc/bash_completion.d/glimpse-bench")]
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory
    #[command(after_help = "Example:\n  glimpse-bench man /usr/local/share/man/man1")]
    Man {
        /// An existing directory
        directory: PathBuf,
    },
}

fn main() -> ExitCode {
    run(Arguments::parse().command).unwrap_or_else(|error| {
        drop(writeln!(io::stderr(), "bench: {error:#}"));
        ExitCode::FAILURE
    })
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Harness(command) => return command.run(),
        Command::Completions { shell } => {
            // The generator panics if it cannot write, so it writes to memory.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), NAME, &mut script);
            io::stdout().write_all(&script)?;
        }
        Command::Man { directory } => clap_mangen::generate_to(Arguments::command(), &directory)
            .with_context(|| format!("writing to {}", directory.display()))?,
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_consistent() {
        Arguments::command().debug_assert();
    }
}
