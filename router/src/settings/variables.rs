//! The file with the variables of a network's systemd unit (`EnvironmentFile`, systemd.exec(5)).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fs, io};

use control::Network;

use super::validate::plain;

/// The file's path.
pub fn environment_file(network: &Network) -> PathBuf {
    super::beside_file(network, "environment")
}

/// Like systemd, it knows only UTF-8.
fn read(network: &Network) -> io::Result<String> {
    match fs::read(environment_file(network)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => Ok(String::from_utf8_lossy_owned(read?)),
    }
}

/// The `WEFT_` variables that the file sets. A missing file has none.
pub fn unit_variables(network: &Network) -> BTreeMap<String, String> {
    // `skipped_variable` reports the error.
    let text = read(network).unwrap_or_default();
    let all = text.lines().filter_map(|line| line.split_once('='));
    all.map(|(name, value)| (name.trim().to_owned(), plain(value).to_owned()))
        .filter(|(name, value)| name.starts_with("WEFT_") && !value.is_empty())
        .collect()
}

/// The error for the first `WEFT_` variable that systemd skips. It may be the password.
pub fn skipped_variable(network: &Network) -> Option<String> {
    let file = environment_file(network);
    let why = match read(network) {
        Ok(text) => skipped(&text)?,
        Err(error) => return Some(format!("cannot read {}: {error}", file.display())),
    };
    Some(format!(
        "systemd ignores a variable in {}: {why}",
        file.display()
    ))
}

fn skipped(text: &str) -> Option<String> {
    (1..).zip(text.lines()).find_map(|(number, line)| {
        let name = line.split(['=', ':']).next()?;
        let visible = name.replace(|letter: char| !letter.is_ascii_graphic(), "");
        if !visible.trim_start_matches("export").starts_with("WEFT_") {
            return None;
        }
        if line.contains('\0') {
            return Some(format!("line {number} has {}", pasted::Odd('\0')));
        }
        if let Some((_, odd)) = pasted::odd(name).next() {
            return Some(format!("line {number} has {odd}"));
        }
        let is_assignment = line[name.len()..].starts_with('=') && name.trim() == visible;
        (!is_assignment)
            .then(|| format!("write line {number} as NAME=VALUE, with nothing before it"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_line_is_named_without_its_value() {
        let clean = "# WEFT_MTU: 1\r\n WEFT_PEER = a:1\r\n";
        assert_eq!(skipped(clean), None);
        let pasted = (0..=13).flat_map(|at| {
            let (start, end) = "WEFT_PASSWORD=secret".split_at(at);
            ['\u{feff}', '\u{a0}', '\0'].map(|odd| format!("{start}{odd}{end}"))
        });
        let typed = ["export WEFT_PASSWORD=secret", "WEFT_PASSWORD: secret"];
        for line in pasted.chain(typed.map(str::to_owned)) {
            let error = skipped(&format!("{clean}{line}")).unwrap();
            assert!(
                error.contains("line 3") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
