//! Finds lines that were hardly meant as a password. All but the comments of a file stay valid,
//! because other nodes may use them.

/// What is wrong with a line. It never holds the password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Mistake {
    #[error("looks like a comment, but counts as a password that others may guess: remove it")]
    Comment,
    #[error(
        "looks like a template's placeholder, but counts as a password that others may guess: replace it"
    )]
    Placeholder,
    #[error("looks like the end of a wrapped line, but counts as a short password: remove it")]
    Wrapped,
    #[error("has quotes or a comment, which count as a part of the password: remove them")]
    Decorated,
    #[error("has a password with {0}")]
    Pasted(pasted::Odd),
}

/// Beginnings of comments and headers.
const COMMENTS: [&str; 11] = [
    "#",
    ";",
    "//",
    "/*",
    "--",
    "<!--",
    "{#",
    "% ",
    "! ",
    "REM ",
    "$ANSIBLE_VAULT",
];
/// Line lengths of `xxd -p`, `openssl` and `base64`.
const WRAPS: [usize; 3] = [60, 64, 76];

impl Mistake {
    /// Judges a line without its blanks. `previous` is the password before it.
    pub(super) fn of(line: &str, previous: &str) -> Option<Self> {
        let is_short = line.len() < super::SHORT;
        // One generated password in 4,096 begins with `//` or `--`.
        let is_generated = is_base64(line) && !is_short;
        let is_quoted = |quote: char| line.starts_with(quote) && line.ends_with(quote);
        let plain = zeroize::Zeroizing::new(pasted::retyped(line));
        if COMMENTS.iter().any(|start| plain.starts_with(start)) && !is_generated {
            Some(Self::Comment)
        } else if pasted::has_placeholder(line) || line.starts_with("{{ ") || is_example(line) {
            Some(Self::Placeholder)
        } else if is_short
            && WRAPS.contains(&previous.len())
            && is_base64(previous)
            && is_base64(line)
        {
            Some(Self::Wrapped)
        } else if is_quoted('"') || is_quoted('\'') || line.contains(" # ") || line.contains("\t#")
        {
            Some(Self::Decorated)
        } else {
            pasted::deceptive(line).map(|(_, odd)| Self::Pasted(odd))
        }
    }
}

/// Whether it is a word that manuals and templates put in the place of a password.
fn is_example(line: &str) -> bool {
    let letters = zeroize::Zeroizing::new(line.replace(['_', '-'], ""));
    ["changeme", "replaceme", "newpassword", "yourpassword"]
        .iter()
        .any(|word| letters.eq_ignore_ascii_case(word))
}

fn is_base64(text: &str) -> bool {
    let mut bytes = text.bytes();
    text.contains(char::is_alphanumeric)
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || b"+/-_=".contains(&byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::password::Passwords;

    proptest! {
        #[test]
        fn mistaken_line_stays_a_password_and_is_named(
            real in "(//|--)?[A-Za-z0-9+/]{32}",
            line in "(#|;|//|--|<!--) ?xyzzy( [a-z]{1,9}){0,3}|\\{\\{ xyzzy \\}\\}|\\$\\{xyzzy\\}|CHANGE_?ME|\"xyzzy\"|xyzzy[\u{200b}\u{2013}]",
            start in "\u{feff}?[ \t]{0,2}",
            end in "\r?\n",
            is_first: bool,
        ) {
            prop_assert_eq!(Passwords::parse(&real, "").unwrap().mistake("it"), None);
            let (first, second, number) = if is_first { (&line, &real, 1) } else { (&real, &line, 3) };
            let text = format!("{start}{first}{end}{end}{second}{end}");
            let passwords = Passwords::parse(&text, "it").unwrap();
            prop_assert_eq!(&*passwords.text(), &format!("{first}\n{second}\n"));
            let too_many = Passwords::parse(&(text + "third"), "it").unwrap_err();
            let place = format!("line {number} ");
            for message in [passwords.mistake("it").unwrap(), too_many.to_string()] {
                prop_assert!(message.contains(&place));
                prop_assert!(!message.contains("xyzzy") && !message.contains(&real));
            }
        }

        #[test]
        fn short_end_of_a_wrapped_password_is_named(text in "[A-Za-z0-9]{64}\n[a-z]{3,11}=\n") {
            let mistake = Passwords::parse(&text, "").unwrap().mistake("it");
            prop_assert!(mistake.unwrap().contains("wrapped"));
        }
    }
}
