//! Text as people paste, save and generate it. Web pages and word processors replace spaces, quotes
//! and dashes with look-alikes. A reader accepts them ([`retyped`]), or names them ([`odd`]).

use std::char::REPLACEMENT_CHARACTER;
use std::fmt;

/// A place in a text. Both numbers count from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The line.
    pub line: usize,
    /// The character in that line.
    pub column: usize,
}

impl Position {
    /// The place of the byte with this index.
    pub fn of(text: &str, at: usize) -> Self {
        let before = &text[..text.floor_char_boundary(at)];
        Self {
            line: before.matches('\n').count() + 1,
            column: before.chars().rev().take_while(|one| *one != '\n').count() + 1,
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}", self.line, self.column)
    }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, as Windows saves it. The mark stays. Invalid
/// bytes become U+FFFD, and the second value is the error for the first of them.
pub fn decode(bytes: &[u8]) -> (String, Option<String>) {
    let (text, invalid, encoding) = match bytes {
        [0xff, 0xfe, ..] => utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(bytes, u16::from_be_bytes),
        _ => {
            let invalid = str::from_utf8(bytes).err().map(|error| error.valid_up_to());
            (
                String::from_utf8_lossy(bytes).into_owned(),
                invalid,
                "UTF-8",
            )
        }
    };
    let invalid = invalid.map(|at| Position::of(&text, at));
    let error = invalid.map(|at| format!("{at} is not valid {encoding}: save the file as UTF-8"));
    (text, error)
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> (String, Option<usize>, &'static str) {
    let (pairs, rest) = bytes.as_chunks();
    let letters = char::decode_utf16(pairs.iter().copied().map(unit)).map(Result::ok);
    // A buffer that grows would leave copies of a password behind.
    let (mut text, mut invalid) = (String::with_capacity(2 * bytes.len()), None);
    for letter in letters.chain(rest.iter().map(|_| None)) {
        invalid = invalid.or(letter.is_none().then_some(text.len()));
        text.push(letter.unwrap_or(REPLACEMENT_CHARACTER));
    }
    (text, invalid, "UTF-16")
}

/// A character that is neither printable ASCII nor a usual blank. It prints with a remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Odd(pub char);

impl Odd {
    /// The text that it stands for, and its description.
    fn meaning(self) -> Option<(&'static str, &'static str)> {
        Some(match self.0 {
            '\0' => ("", "as in UTF-16: save the text as UTF-8"),
            '\r' | '\u{85}' | '\u{2028}' | '\u{2029}' => {
                ("\n", "an unusual line break: type it again")
            }
            '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{180e}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{2069}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}' => ("", "an invisible character: delete it"),
            '\u{2018}'..='\u{201b}' | '\u{2032}' => ("'", "a typographic quote: type ' instead"),
            '\u{201c}'..='\u{201f}' | '\u{2033}' | '\u{ab}' | '\u{bb}' => {
                ("\"", "a typographic quote: type \" instead")
            }
            '\u{2010}'..='\u{2015}' | '\u{2212}' => ("-", "a typographic dash: type - instead"),
            other if other.is_whitespace() => (" ", "a special space: type a plain one"),
            _ => return None,
        })
    }

    /// Whether people overlook it, or take it for ASCII punctuation. Letters such as `é` are not.
    pub fn is_deceptive(self) -> bool {
        self.meaning().is_some() || self.0.is_control()
    }
}

impl fmt::Display for Odd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let description = match self.meaning() {
            Some((_, description)) => description,
            None if self.0.is_control() => "a control character: delete it",
            None => "which is not ASCII: type it again",
        };
        write!(f, "U+{:04X}, {description}", u32::from(self.0))
    }
}

/// The odd characters of a text, with their byte indices.
pub fn odd(text: &str) -> impl Iterator<Item = (usize, Odd)> {
    let all = text.char_indices().filter(|(at, letter)| {
        !matches!(letter, ' '..='~' | '\t' | '\n') && !text[*at..].starts_with("\r\n")
    });
    all.map(|(at, letter)| (at, Odd(letter)))
}

/// The first character that [is deceptive](Odd::is_deceptive), with its byte index.
pub fn deceptive(text: &str) -> Option<(usize, Odd)> {
    odd(text).find(|(_, odd)| odd.is_deceptive())
}

/// The text with plain spaces, line breaks, quotes and dashes, and without invisible characters.
pub fn retyped(text: &str) -> String {
    replaced(text, |_| true)
}

/// Like [`retyped`], but quotes and dashes stay. They may be meant, as in a description.
pub fn respaced(text: &str) -> String {
    replaced(text, |plain| plain.trim().is_empty())
}

fn replaced(text: &str, is_wanted: fn(&str) -> bool) -> String {
    let (mut out, mut copied) = (String::with_capacity(text.len()), 0);
    // Zeros may be all that a crash has left of a part of the file.
    for (at, odd) in odd(text).filter(|(_, odd)| odd.0 != '\0') {
        if let Some((plain, _)) = odd.meaning().filter(|(plain, _)| is_wanted(plain)) {
            out.extend([&text[copied..at], plain]);
            copied = at + odd.0.len_utf8();
        }
    }
    out + &text[copied..]
}

/// A network without leading zeros in its IPv4 octets. They are decimal, as for Kubernetes' API server.
pub fn unpadded(network: &str) -> String {
    let (ipv6, ipv4) = network.split_at(network.rfind(':').map_or(0, |colon| colon + 1));
    let octets: Vec<_> = ipv4
        .split('.')
        .map(|mut octet| {
            while let [b'0', b'0'..=b'9', ..] = octet.as_bytes() {
                octet = &octet[1..];
            }
            octet
        })
        .collect();
    ipv6.to_owned() + &octets.join(".")
}

/// Whether a template or a shell should have replaced a part of this value.
pub fn has_placeholder(text: &str) -> bool {
    let is_name = |letter: char| letter.is_ascii_alphanumeric() || " _.-|:".contains(letter);
    let encloses = |(open, close): (&str, &str)| {
        let mut parts = text.split(open).skip(1);
        parts.any(|rest| rest.trim_start_matches(is_name).starts_with(close))
    };
    let brackets = [("{{", "}}"), ("${", "}"), ("$(", ")"), ("<%=", "%>")];
    brackets.into_iter().any(encloses) || text.contains("<no value>") || text.contains("<nil>")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn octets_lose_only_their_padding() {
        for octet in 0..=255 {
            for (ipv6, width) in [("", 1), ("", 2), ("", 3), ("0064:ff9b::", 3)] {
                let padded = format!("{ipv6}{}/32", vec![format!("{octet:0width$}"); 4].join("."));
                assert_eq!(
                    unpadded(&padded),
                    format!("{ipv6}{octet}.{octet}.{octet}.{octet}/32")
                );
            }
        }
    }

    #[test]
    fn every_character_is_plain_or_found() {
        for letter in '\0'..='\u{ffff}' {
            let text = format!("a\r\nb{letter}c");
            let found: Vec<_> = odd(&text).map(|(at, _)| Position::of(&text, at)).collect();
            match letter.is_ascii_graphic() || " \t\n".contains(letter) {
                true => assert_eq!(found, []),
                false => assert_eq!(found, [Position { line: 2, column: 2 }]),
            }
            let plain = retyped(&text);
            assert!(plain == text || plain.is_ascii() && !letter.is_alphanumeric());
        }
    }
}
