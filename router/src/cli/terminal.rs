//! The output of all commands. Names come from users and from other nodes, so nothing in them may
//! control the terminal.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};

use control::{Health, shortened};
use hostnet::errors::ResultExt as _;

/// Ends a colour.
pub(super) const PLAIN: &str = "\x1b[0m";

/// Whether to colour the output (<https://no-color.org>).
pub(super) fn has_colour() -> bool {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    io::stdout().is_terminal() && !is_set("NO_COLOR") && !dumb
}

/// The escape sequence for bold green, yellow or red.
pub(super) const fn paint(health: Health) -> &'static str {
    match health {
        Health::Good => "\x1b[1;32m",
        Health::Starting | Health::Attention => "\x1b[1;33m",
        Health::Bad => "\x1b[1;31m",
    }
}

/// Removes the colours of [`paint`].
pub(super) fn without_colour(page: &str) -> String {
    let colours = [Health::Good, Health::Attention, Health::Bad].map(paint);
    let page = page.replace(PLAIN, "");
    colours.iter().fold(page, |page, one| page.replace(one, ""))
}

/// Writes to standard output. If that fails, for example on a full disk, reports it and ends the
/// process. A command that ignores `SIGPIPE` goes on without a reader.
pub(super) fn write_output(text: fmt::Arguments<'_>) {
    write_raw(&escaped(&text.to_string(), false));
}

/// The same for a page with colours.
pub(super) fn write_page(page: &str) {
    write_raw(&escaped(page, has_colour()));
}

fn write_raw(text: &str) {
    let mut out = io::stdout().lock();
    if let Err(error) = out.write_all(text.as_bytes()).and_then(|()| out.flush())
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        print_error(format_args!("cannot write the output: {error}"));
        std::process::exit(1);
    }
}

/// Prints an error to standard error.
pub(super) fn print_error(error: impl fmt::Display) {
    let text = escaped(&error.to_string(), false);
    let lines: Vec<_> = text.split('\n').map(str::to_owned).map(shortened).collect();
    writeln!(io::stderr(), "weft: {}", lines.join("\n"))
        .ignore("if this fails, the exit status still reports the error");
}

/// Escapes all output, in a form that is also valid in the strings of JSON and YAML. Lines and tabs
/// stay, and with `colours` those of [`paint`].
pub(super) fn escaped(text: &str, colours: bool) -> String {
    let own = [Health::Good, Health::Attention, Health::Bad].map(paint);
    let is_colour =
        |rest: &str| colours && own.iter().chain(&[PLAIN]).any(|one| rest.starts_with(one));
    let mut out = String::with_capacity(text.len());
    for (at, char) in text.char_indices() {
        match controls(char) && !matches!(char, '\n' | '\t') && !is_colour(&text[at..]) {
            true => out += &format!("\\u{:04x}", u32::from(char)),
            false => out.push(char),
        }
    }
    out
}

/// Escapes a name before its width is measured. It also stays on its line.
pub(super) fn shown(text: &str) -> String {
    let one = |char: char| match controls(char) {
        true => char.escape_unicode().to_string(),
        false => char.to_string(),
    };
    text.chars().map(one).collect()
}

/// Whether it is a control character, or sets the direction of text (Unicode Standard Annex 9).
fn controls(char: char) -> bool {
    let sets_direction = matches!(
        char,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );
    char.is_control() || sets_direction
}

/// The flag of commands that run until Ctrl-C.
#[derive(Debug, clap::Args)]
pub(super) struct Lifetime {
    /// Exit at the end of standard input, because `kubectl exec` passes on no signals
    #[arg(long, hide = true)]
    exit_with_stdin: bool,
}

impl Lifetime {
    /// With the flag, ends the process when its input does.
    pub(super) fn watch(&self) {
        if self.exit_with_stdin {
            std::thread::spawn(|| {
                io::copy(&mut io::stdin(), &mut io::sink())
                    .ignore("an error also means that the caller has gone");
                std::process::exit(0);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_character_controls_the_terminal_and_json_keeps_its_meaning() {
        let all: String = ('\0'..'\u{3000}').collect();
        let is_text = |text: &str| {
            !text
                .chars()
                .any(|one| controls(one) && !"\n\t".contains(one))
        };
        assert!(is_text(&escaped(&all, true)) && !shown(&all).contains(controls));
        let json = escaped(&serde_json::to_string(&all).unwrap(), false);
        assert!(is_text(&json));
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), all);
        let page = format!("{}bad{PLAIN}", paint(Health::Bad));
        assert!(escaped(&page, true) == page && is_text(&escaped(&page, false)));
        assert!(is_text(&escaped("\x1b[2J\x1b]0;title\x07", true)));
    }
}
