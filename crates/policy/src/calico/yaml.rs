//! Writes manifests the way people read them.

use serde_json::Value;

/// Words that YAML does not read as strings, or did not in earlier versions.
const RESERVED: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];

/// The value as YAML, one document.
pub(super) fn document(value: &Value) -> String {
    lines(value)
        .iter()
        .map(|line| format!("{line}\n"))
        .collect()
}

fn lines(value: &Value) -> Vec<String> {
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            let fields = fields.iter();
            fields
                .flat_map(|(name, value)| field(name, value))
                .collect()
        }
        Value::Array(items) if !items.is_empty() => {
            let items = items.iter().flat_map(|item| {
                let starts = std::iter::once("- ").chain(std::iter::repeat("  "));
                let lines = starts.zip(lines(item));
                lines.map(|(start, line)| format!("{start}{line}"))
            });
            items.collect()
        }
        Value::String(text) => vec![string(text)],
        // JSON is valid YAML.
        other => vec![other.to_string()],
    }
}

fn field(name: &str, value: &Value) -> Vec<String> {
    let name = string(name);
    let inner = lines(value);
    let (start, indent) = match value {
        Value::Object(fields) if !fields.is_empty() => (format!("{name}:"), "  "),
        Value::Array(items) if !items.is_empty() => (format!("{name}:"), ""),
        _ => return vec![format!("{name}: {}", inner.concat())],
    };
    let indented = inner.iter().map(|line| format!("{indent}{line}"));
    std::iter::once(start).chain(indented).collect()
}

/// Quotes a string unless it certainly reads as one.
fn string(text: &str) -> String {
    let is_safe = |letter: char| letter.is_ascii_alphanumeric() || "-_./".contains(letter);
    let is_plain = text.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && text.chars().all(is_safe)
        && !RESERVED.contains(&text.to_lowercase().as_str());
    if is_plain {
        text.to_owned()
    } else {
        Value::from(text).to_string()
    }
}
