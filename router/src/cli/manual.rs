//! `weft install-manual`: writes the manual pages, and the completions for shells.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;

use super::print_error;

/// Flags of `weft install-manual`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Directory where `man` and the shells look; for one user it is ~/.local/share
    #[arg(value_name = "DIR", default_value = "/usr/local/share")]
    dir: PathBuf,
}

pub(super) fn run(args: &Args, command: Command) -> ExitCode {
    match install(&args.dir, command) {
        Ok(()) => {
            println!("installed in {}", args.dir.display());
            ExitCode::SUCCESS
        }
        Err(error) => {
            let dir = args.dir.display();
            print_error(format_args!("cannot write to {dir}: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn install(share: &Path, command: Command) -> io::Result<()> {
    // Otherwise each verb also gets a page for its help.
    let mut command = command.disable_help_subcommand(true);
    let folder = |name: &str| {
        let folder = share.join(name);
        std::fs::create_dir_all(&folder).map(|()| folder)
    };
    for (shell, name) in [
        (Shell::Bash, "bash-completion/completions"),
        (Shell::Fish, "fish/vendor_completions.d"),
        (Shell::Zsh, "zsh/site-functions"),
    ] {
        clap_complete::generate_to(shell, &mut command, "weft", folder(name)?)?;
    }
    command.build();
    write_pages(command, &folder("man/man1")?)
}

/// Writes the page of a command, and those of its verbs.
fn write_pages(mut command: Command, folder: &Path) -> io::Result<()> {
    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
        write_pages(verb.clone(), folder)?;
    }
    // `Man` leaves out the introduction, and its own synopsis lacks the flags' values.
    let about = command.get_long_about().or_else(|| command.get_about());
    let parts = about.into_iter().chain(command.get_before_help());
    let description = Vec::from_iter(parts.map(ToString::to_string)).join("\n\n");
    let usage = command.render_usage().to_string();
    let usage = Vec::from_iter(usage.trim_start_matches("Usage:").lines().map(str::trim));
    let command = command
        .long_about(description)
        .override_usage(usage.join("\n"));
    let page = Man::new(command).source(concat!("weft ", env!("CARGO_PKG_VERSION")));
    page.generate_to(folder).map(drop)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn pages_have_all_parts_of_the_help() {
        let share = tempfile::tempdir().unwrap();
        install(share.path(), crate::cli::Cli::command()).unwrap();
        for (page, part) in [
            ("weft-run", "Most networks need only these settings"),
            ("weft-run", "WEFT_PEER"),
            ("weft-lab-exec", "-- <COMMAND>"),
            ("weft-policy-import", env!("CARGO_PKG_VERSION")),
        ] {
            let file = share.path().join(format!("man/man1/{page}.1"));
            let text = std::fs::read_to_string(file).unwrap().replace("\\-", "-");
            assert!(text.contains(part), "{page} lacks {part:?}:\n{text}");
        }
    }
}
