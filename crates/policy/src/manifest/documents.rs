//! Files with manifests, as people save them.

use serde_json::Value;
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{Error, budget, options};

/// Most bytes of text in a file, also with its aliases expanded.
pub const MAX_TEXT: usize = 16 << 20;

/// Text that is not YAML, or exceeds a limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct SyntaxError {
    /// The line, from 1.
    pub line: u64,
    /// What is wrong, and how to mend it.
    pub problem: String,
}

/// The text of a file in UTF-8, or in UTF-16 with a byte order mark. Like `kubectl`, it replaces
/// what is neither.
pub fn text(bytes: &[u8]) -> String {
    let (text, _) = pasted::decode(bytes);
    // Also where files were joined.
    text.replace('\u{feff}', "")
}

/// The manifests of a file, in YAML or JSON, as `kubectl` reads them. Items of lists count as
/// manifests. Pasted spaces, quotes and dashes count as plain ones. YAML would make them a part of a
/// key or a value, and no name, label or address has them.
///
/// # Errors
/// The text is neither, or exceeds a limit.
pub fn documents(text: &str) -> Result<Vec<Value>, SyntaxError> {
    if let Some(at) = text.find('\0') {
        // The parser takes it for the end.
        let line = pasted::Position::of(text, at).line as u64;
        let problem = format!("has {}", pasted::Odd('\0'));
        return Err(SyntaxError { line, problem });
    }
    if text.is_ascii() {
        return parse(text);
    }
    // Inside a description, the plain character may be a syntax error.
    parse(&pasted::retyped(text))
        .or_else(|_| parse(&pasted::respaced(text)))
        .or_else(|error| parse(text).map_err(|_| error))
}

fn parse(text: &str) -> Result<Vec<Value>, SyntaxError> {
    let documents = match yaml(text, false) {
        Err(error)
            if matches!(
                cause(&error),
                Error::Budget {
                    breach: BudgetBreach::MergeKeys { .. },
                    ..
                }
            ) =>
        {
            yaml(text, true).map_err(|error| (error, true))
        }
        documents => documents.map_err(|error| (error, false)),
    };
    let documents = documents.or_else(|(error, has_merges)| {
        let is_twice = matches!(error, Error::DuplicateMappingKey { .. });
        // YAML has no tabs before values, and no documents without a line between them.
        let json: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(text)
            .into_iter()
            .collect();
        match json {
            Ok(documents) if !is_twice => Ok(documents),
            _ => Err(syntax_error(text, &error, has_merges)),
        }
    });
    documents.map(objects)
}

/// Parses YAML within limits that bound time and memory. [`limits`] states them.
fn yaml(text: &str, has_merges: bool) -> Result<Vec<Value>, Error> {
    // The parser copies a value once for each merge key (`<<`) around it.
    let (max_merge_keys, max_nodes, max_depth) = match has_merges {
        true => (10_000, 50_000, 32),
        false => (0, 2_000_000, 64),
    };
    let options = options! {
        // "n" is a text.
        strict_booleans: true,
        with_snippet: false,
        budget: budget! {
            max_merge_keys: max_merge_keys,
            max_nodes: max_nodes,
            max_depth: max_depth,
            max_events: usize::MAX,
            max_total_scalar_bytes: MAX_TEXT,
            // Each document costs as much as the anchors before it.
            max_documents: 50_000,
            max_anchors: 10_000,
            enforce_alias_anchor_ratio: false,
        },
    };
    serde_saphyr::from_multiple_with_options(text, options)
}

/// The limit that the error is about, if any.
const fn limits(error: &Error, has_merges: bool) -> Option<&'static str> {
    let breach = match error {
        Error::Budget { breach, .. } => breach,
        Error::AliasReplayLimitExceeded { .. } => return Some(ALIASES),
        _ => return None,
    };
    Some(match breach {
        BudgetBreach::Nodes { .. }
        | BudgetBreach::Depth { .. }
        | BudgetBreach::MergeKeys { .. }
            if has_merges =>
        {
            "50,000 values, 32 levels and 10,000 merge keys in a file with merge keys (<<)"
        }
        BudgetBreach::Nodes { .. } => "2 million values",
        BudgetBreach::Depth { .. } => "64 levels",
        BudgetBreach::ScalarBytes { .. } => "16 MB of text",
        BudgetBreach::Documents { .. } => "50,000 documents",
        _ => ALIASES,
    })
}

/// The parser's defaults, except for the number of anchors.
const ALIASES: &str = "10,000 anchors, 50,000 aliases and 1 million values in them";

/// The error without the aliases that lead to it.
fn cause(mut error: &Error) -> &Error {
    while let Error::AliasError { error: inner, .. } = error {
        error = inner;
    }
    error
}

/// The objects among these documents, and those in lists.
pub(crate) fn objects(documents: Vec<Value>) -> Vec<Value> {
    let mut objects = Vec::new();
    let mut rest = documents;
    rest.reverse();
    while let Some(document) = rest.pop() {
        match document {
            Value::Array(items) => rest.extend(items.into_iter().rev()),
            Value::Object(mut list) if list.get("items").is_some_and(Value::is_array) => {
                let Some(Value::Array(mut items)) = list.remove("items") else {
                    continue;
                };
                // Items of the API's lists do not name their kind.
                let kind = list
                    .get("kind")
                    .and_then(Value::as_str)
                    .and_then(|kind| kind.strip_suffix("List"));
                for item in items.iter_mut().filter_map(Value::as_object_mut) {
                    if let Some(kind) = kind.filter(|kind| !kind.is_empty()) {
                        item.entry("kind").or_insert_with(|| kind.into());
                    }
                }
                rest.extend(items.into_iter().rev());
            }
            Value::Null => {}
            other => objects.push(other),
        }
    }
    objects
}

fn syntax_error(text: &str, error: &Error, has_merges: bool) -> SyntaxError {
    let line = error.location().map_or(1, |location| location.line());
    if let Some(limits) = limits(cause(error), has_merges) {
        let problem = format!(
            "exceeds the limit of {limits}, with aliases expanded: split or simplify the file"
        );
        return SyntaxError { line, problem };
    }
    let lines = text.lines();
    // The location of some errors is the line after.
    let near = (1..)
        .zip(lines)
        .filter(|(number, _)| (line.saturating_sub(1)..=line).contains(number));
    let mut spaces = near.filter_map(|(number, text)| {
        if text.trim_start_matches(' ').starts_with('\t') {
            return Some((number, "begins with a tab: indent with spaces".to_owned()));
        }
        let (at, odd) = pasted::deceptive(text.split('#').next()?)?;
        let column = pasted::Position::of(text, at).column;
        Some((number, format!("column {column} has {odd}")))
    });
    let (line, problem) = match (error, spaces.next()) {
        (Error::DuplicateMappingKey { key, .. }, _) => {
            let key = key.as_deref().unwrap_or("a field");
            let remedy = match key {
                "apiVersion" | "kind" | "metadata" | "spec" => {
                    "write a line with --- between two manifests"
                }
                _ => "remove one of them",
            };
            (line, format!("{key} is there twice: {remedy}"))
        }
        (_, Some(found)) => found,
        (error, None) => {
            let text = error.to_string();
            let (text, _) = text.split_once(" at line ").unwrap_or((&text, ""));
            let remedy = match text.contains("unknown anchor") {
                true => ": write a text that begins with * in quotes",
                false => "",
            };
            (line, format!("{text}{remedy}"))
        }
    };
    SyntaxError { line, problem }
}
