//! `weft completion`: prints the completions for a shell.

use std::process::ExitCode;

use clap::Command;
use clap_complete::Shell;

/// Flags of `weft completion`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "For the running bash or zsh: source <(weft completion SHELL)\n\n\
    The packages and weft install-manual install them for bash, fish and zsh."
)]
pub(super) struct Args {
    /// The shell
    shell: Shell,
}

pub(super) fn run(args: &Args, mut command: Command) -> ExitCode {
    // `generate` panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "weft", &mut script);
    print!("{}", String::from_utf8_lossy(&script));
    ExitCode::SUCCESS
}
