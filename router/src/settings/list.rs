//! Splits a list as people and templates write it: with commas, one item on each line, or in the
//! brackets of JSON and Go.

use std::net::Ipv6Addr;

use super::validate::plain;

pub(super) fn items(text: &str) -> Vec<&str> {
    let enclosed = in_brackets(plain(text));
    // In a single line, a comment may have swallowed items.
    let has_lines = text.trim().contains('\n');
    let lines = enclosed.unwrap_or(text).lines().map(|line| {
        let commented = line.split_once('#').filter(|_| has_lines);
        let line = commented.map_or(line, |(before, _)| before).trim();
        line.strip_prefix("- ").unwrap_or(line)
    });
    let is_between = |letter: char| letter == ',' || enclosed.is_some() && letter.is_whitespace();
    let items = lines.flat_map(|line| line.split(is_between));
    let items = items.map(|item| item.trim().trim_matches(['"', '\'']));
    let items: Vec<_> = items.filter(|item| !item.is_empty()).collect();
    // Comments or brackets alone are an error, because an empty `allow_identity` admits all nodes.
    match items.is_empty() && text.contains(['#', '[']) {
        true => vec![text],
        false => items,
    }
}

/// The text inside the brackets of a list. Those of IPv6 addresses do not count.
fn in_brackets(text: &str) -> Option<&str> {
    let inner = text.strip_circumfix('[', ']')?;
    let first = inner.split(']').next()?;
    first.parse::<Ipv6Addr>().is_err().then_some(inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_notation_has_the_same_items() {
        let all = [
            "[fd00::1]",
            "a-b",
            "192.0.2.1:7",
            "[fd00::2]:7",
            "[fd00::3]",
        ];
        for chosen in 1..1 << all.len() {
            let wanted = (0..all.len()).filter(|at| chosen >> at & 1 == 1);
            let wanted: Vec<_> = wanted.map(|at| all[at]).collect();
            for (start, between, end) in [
                ("", ",", ","),
                ("\"", ",\u{a0}", "\""),
                ("[", " ", "]"),
                ("['", "', '", "']"),
                ("[\n \"", "\",\n \"", "\"\n]\n"),
                ("- ", "\r\n- ", "\r\n"),
                ("# x, y\n", " # z\n\n\t", "\n"),
            ] {
                let text = [start, &wanted.join(between), end].concat();
                assert_eq!(items(&text), wanted, "{text:?}");
            }
        }
        assert_eq!(items("# a\n# b"), ["# a\n# b"]);
        assert_eq!(items("[]"), ["[]"]);
    }
}
