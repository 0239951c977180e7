//! The names and labels that the API server accepts (k8s.io/apimachinery, `pkg/util/validation`).

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use super::Field;

/// The most letters of a namespace, a label's value, and its name without the prefix.
const LABEL: usize = 63;
/// The most letters of other names, and of the prefix of a label's name.
const SUBDOMAIN: usize = 253;

/// The name of an object. If it is invalid, still the one that is written. Each verdict repeats it,
/// so the end of a very long one becomes a hash.
pub(super) fn object(field: &Field<'_>) -> Option<String> {
    let mut name = field.word()?;
    if field.value().is_string() && !is_subdomain(&name) {
        field.refuse(format!(
            "a name has up to {SUBDOMAIN} lower-case letters, digits, and dots and hyphens between \
             them{}",
            example(&name)
        ));
    }
    if name.len() > 4 * SUBDOMAIN {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&name);
        name.replace_range(name.floor_char_boundary(LABEL).., &format!("…{hash:x}"));
    }
    Some(name)
}

/// The name of a namespace. If it is invalid, the one that the author may have meant.
pub(super) fn namespace(field: &Field<'_>) -> Option<String> {
    let name = field.word()?;
    if is_namespace(&name) {
        return Some(name);
    }
    if field.value().is_string() {
        field.refuse(format!(
            "a namespace has up to {LABEL} lower-case letters, digits, and hyphens between them{}",
            example(&name)
        ));
    }
    Some(meant(&name)).filter(|name| !name.is_empty())
}

/// Refuses what cannot be the name of a label.
pub(super) fn check_label(field: &Field<'_>, name: &str) {
    let name = name.trim();
    if !is_label_name(name) {
        field.refuse_part(
            name,
            "the name of a label has up to 63 letters, digits, and hyphens, dots and underscores \
             between them. A prefix such as example.com/ may come first",
        );
    }
}

/// Refuses what cannot be the value of a label.
pub(super) fn check_label_value(field: &Field<'_>) {
    let text = field.value().as_str().unwrap_or_default();
    if !is_label_value(text.trim()) {
        field.refuse(
            "no label has this value: it has up to 63 letters, digits, and hyphens, dots and \
             underscores between them",
        );
    }
}

/// Whether a policy can name this label.
pub fn is_label(name: &str, value: &str) -> bool {
    is_label_name(name) && is_label_value(value)
}

fn is_label_name(name: &str) -> bool {
    let (prefix, own) = name.split_once('/').unwrap_or(("example.com", name));
    !own.is_empty() && is_label_value(own) && is_subdomain(prefix)
}

fn is_namespace(name: &str) -> bool {
    name.len() <= LABEL && is_part(name)
}

/// RFC 1123, but the parts have no limit of their own.
fn is_subdomain(name: &str) -> bool {
    name.len() <= SUBDOMAIN && name.split('.').all(is_part)
}

fn is_part(part: &str) -> bool {
    let is_end = |letter: char| letter.is_ascii_digit() || letter.is_ascii_lowercase();
    part.starts_with(is_end)
        && part.ends_with(is_end)
        && part.chars().all(|letter| is_end(letter) || letter == '-')
}

fn is_label_value(value: &str) -> bool {
    let is_end = |letter: char| letter.is_ascii_alphanumeric();
    let is_inside = |letter| is_end(letter) || matches!(letter, '-' | '_' | '.');
    value.is_empty()
        || value.len() <= LABEL
            && value.starts_with(is_end)
            && value.ends_with(is_end)
            && value.chars().all(is_inside)
}

/// The valid name of a namespace that is most like this one. Empty if there is none.
pub fn meant(name: &str) -> String {
    let letters = name.chars().take(LABEL).map(|letter| match letter {
        letter if letter.is_ascii_alphanumeric() => letter.to_ascii_lowercase(),
        _ => '-',
    });
    letters.collect::<String>().trim_matches('-').to_owned()
}

fn example(name: &str) -> String {
    match meant(name) {
        meant if meant.is_empty() => String::new(),
        meant => format!(", such as {meant}"),
    }
}
