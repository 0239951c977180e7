//! Keeps messages short.

use std::fmt::Display;

/// Joins the first `most` items and counts the rest: `a, b and 3 more`.
pub fn first_few(items: impl IntoIterator<Item: Display>, most: usize) -> String {
    let mut items = items.into_iter();
    let first = items.by_ref().take(most).map(|item| item.to_string());
    let first = first.collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Leaves out the middle of a message of more than 2,000 bytes. Messages repeat values, which may
/// be of any length, and end with the remedy.
pub fn shortened(mut message: String) -> String {
    if message.len() > 2000 {
        let end = message.ceil_char_boundary(message.len() - 700);
        message.replace_range(message.floor_char_boundary(300)..end, "…");
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rest_is_counted() {
        let texts = [0, 1, 2, 3, 9].map(|count| first_few(1..=count, 2));
        assert_eq!(
            texts,
            ["", "1", "1, 2", "1, 2 and 1 more", "1, 2 and 7 more"]
        );
    }

    #[test]
    fn long_message_keeps_its_field_and_its_remedy() {
        for value in ["a", "é", "€", "🧵"] {
            let message = |count| format!("invalid name {}: choose another", value.repeat(count));
            assert_eq!(shortened(message(400)), message(400));
            let short = shortened(message(200_000));
            assert!(short.len() < 1010 && short.starts_with("invalid name "));
            assert!(short.ends_with(": choose another"));
        }
    }
}
