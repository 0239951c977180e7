use clap::Command;
use lab::format::FormatArgs;

use super::*;

/// Every command and subcommand, with the words that select it.
fn commands(words: &str, command: &Command) -> Vec<(String, Command)> {
    let words = format!("{words} {}", command.get_name());
    let below = command.get_subcommands();
    let below: Vec<_> = below.flat_map(|one| commands(&words, one)).collect();
    [vec![(words, command.clone())], below].concat()
}

#[test]
fn every_command_with_json_accepts_both_flags() {
    let mut with_json = commands("", &Cli::command());
    with_json.retain(|(_, command)| {
        let mut command = command.clone();
        let help = command.render_long_help().to_string();
        help.to_lowercase().contains("json")
    });
    assert!(with_json.len() >= 9, "{}", with_json.len());
    for (words, command) in with_json {
        let required = command.get_arguments().filter(|arg| arg.is_required_set());
        let required = " x".repeat(required.count());
        for (flags, is_json) in [
            ("", false),
            ("--json", true),
            ("-o json", true),
            ("--output=json", true),
            ("-o text --json", true),
            ("--json -o text", false),
        ] {
            let line = format!("{words}{required} {flags}");
            let matches = Cli::command().try_get_matches_from(line.split_whitespace());
            let matches = matches.unwrap_or_else(|error| panic!("{line}: {error}"));
            let levels = std::iter::successors(Some(&matches), |one| Some(one.subcommand()?.1));
            let args: FormatArgs =
                clap::FromArgMatches::from_arg_matches(levels.last().unwrap()).unwrap();
            assert_eq!(args.is_json(), is_json, "{line}");
        }
    }
}

#[test]
fn help_of_run_begins_with_a_valid_example() {
    let help = Cli::try_parse_from(["weft", "run", "--help"]).unwrap_err();
    let help = help.to_string();
    let (introduction, flags) = help.split_once("Usage:").unwrap();
    let example = introduction.lines().find(|line| line.contains("weft run"));
    Cli::try_parse_from(example.unwrap().split_whitespace()).unwrap();
    let words = introduction.split_whitespace();
    for flag in words.filter(|word| word.starts_with("--")) {
        assert!(flags.contains(&format!("{flag} <")), "{flag}");
    }
}

#[test]
fn help_names_kubectl_only_in_a_pod() {
    let mut commands = commands("", &Cli::command());
    commands.retain_mut(|(_, command)| command.render_long_help().to_string().contains("kubectl"));
    let names = Vec::from_iter(commands.iter().map(|(words, _)| words.trim()));
    let in_pod = crate::shared::kubernetes::is_in_pod().then_some("weft report");
    assert_eq!(names, in_pod.as_slice());
}
