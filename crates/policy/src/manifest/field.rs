//! Reads the fields of a manifest as far as they make sense, and collects what is wrong with them.
//!
//! The API server would refuse such a manifest. A file has no such guard, and ignoring it would
//! open pods that it should close. So a field that is misspelt still says which pods the author
//! meant.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;

use serde_json::{Map, Value};

use super::ManifestError;

/// A field with its path.
#[derive(Clone)]
pub(super) struct Field<'a> {
    path: String,
    /// The last part of the path, or that of the list.
    name: &'a str,
    value: &'a Value,
    problems: &'a Problems,
}

/// What is wrong with a manifest.
#[derive(Default)]
pub(super) struct Problems {
    all: RefCell<Vec<ManifestError>>,
    /// The number of those that may come from a later version of the API.
    unknown: Cell<usize>,
    /// Whether the API server has accepted the manifest.
    is_accepted: bool,
}

/// The most letters in which a misspelt name differs from the right one.
const MISSPELT: usize = 2;

impl Problems {
    /// None yet. What the API server has accepted has a UID.
    pub(super) fn of(manifest: &Value) -> Self {
        Self {
            is_accepted: manifest["metadata"]["uid"].is_string(),
            ..Self::default()
        }
    }

    pub(super) fn count(&self) -> usize {
        self.all.borrow().len()
    }

    pub(super) fn into_all(self) -> Vec<ManifestError> {
        self.all.into_inner()
    }

    /// Fails with the first problem, unless all may come from a later version of the API.
    pub(super) fn refuse(self) -> Result<(), ManifestError> {
        match self.unknown.get() == self.count() {
            true => Ok(()),
            false => Err(self.into_all().swap_remove(0)),
        }
    }
}

impl<'a> Field<'a> {
    pub(super) const fn root(value: &'a Value, problems: &'a Problems) -> Self {
        Self {
            path: String::new(),
            name: "",
            value,
            problems,
        }
    }

    /// A field of this one.
    pub(super) fn child(&self, name: &'a str, value: &'a Value) -> Self {
        let path = match self.path.is_empty() {
            true => name.to_owned(),
            false => format!("{}.{name}", self.path),
        };
        Self {
            path,
            name,
            value,
            problems: self.problems,
        }
    }

    /// Records that the field is wrong.
    pub(super) fn refuse(&self, remedy: impl Into<Cow<'static, str>>) {
        match self.value.as_str() {
            Some(text) => self.refuse_part(text, remedy),
            None => self.refuse_part(self.value, remedy),
        }
    }

    /// Records that a part of the value is wrong.
    pub(super) fn refuse_part(&self, part: impl Display, remedy: impl Into<Cow<'static, str>>) {
        let error = ManifestError::new(&self.path, &part, remedy);
        self.problems.all.borrow_mut().push(error);
    }

    /// Records that the field, or its value, may come from a later version of the API.
    pub(super) fn refuse_unknown(&self, remedy: impl Into<Cow<'static, str>>) {
        let unknown = &self.problems.unknown;
        unknown.set(unknown.get() + 1);
        self.refuse(remedy);
    }

    /// The number of problems of the manifest so far.
    pub(super) fn problems(&self) -> usize {
        self.problems.count()
    }

    /// Whether the API server has accepted the manifest.
    pub(super) const fn is_accepted(&self) -> bool {
        self.problems.is_accepted
    }

    pub(super) const fn name(&self) -> &'a str {
        self.name
    }

    pub(super) const fn value(&self) -> &'a Value {
        self.value
    }

    /// The fields with these names. Others are refused, and used if they are just misspelt. Null is
    /// the same as missing.
    pub(super) fn fields<const N: usize>(&self, names: [&'static str; N]) -> [Option<Self>; N] {
        let (fields, others) = self.split(names);
        for other in others {
            let names = names.join(", ");
            other.refuse_unknown(format!("unknown field; the fields here are {names}"));
        }
        fields
    }

    /// The same, with the fields that have other names.
    pub(super) fn split<const N: usize>(
        &self,
        names: [&'static str; N],
    ) -> ([Option<Self>; N], Vec<Self>) {
        let Some(object) = self.object(names.first().copied().unwrap_or("name")) else {
            return (names.map(|_| None), Vec::new());
        };
        let mut fields = names.map(|name| {
            let value = object.get(name).filter(|value| !value.is_null())?;
            Some(self.child(name, value))
        });
        let mut others = Vec::new();
        for (name, value) in object {
            if names.contains(&name.as_str()) {
                continue;
            }
            let field = self.child(name, value);
            let meant = (names.iter().zip(&mut fields))
                .filter(|(right, field)| field.is_none() && is_misspelt(name, right))
                .min_by_key(|(right, _)| strsim::osa_distance(name, right));
            match meant {
                Some((right, place)) => {
                    field.refuse_unknown(format!("unknown field; did you mean {right}?"));
                    *place = Some(field).filter(|field| !field.value.is_null());
                }
                None => others.push(field),
            }
        }
        (fields, others)
    }

    /// The object. A list with nothing else is refused, and taken for it.
    fn object(&self, example: &str) -> Option<&'a Map<String, Value>> {
        match self.value {
            Value::Object(fields) => Some(fields),
            Value::Array(items) => {
                self.refuse("must not be a list: remove the dash");
                items.first().filter(|_| items.len() == 1)?.as_object()
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                self.refuse(format!("must have fields, such as {example}: with a value"));
                None
            }
        }
    }

    /// The fields of an object whose names are free.
    pub(super) fn entries(&self) -> Vec<(&'a str, Self)> {
        let entries = self
            .object("app")
            .into_iter()
            .flatten()
            .map(|(name, value)| (name.as_str(), self.child(name, value)));
        entries.collect()
    }

    /// The entries of a list. A single value is refused, and used as the only entry.
    pub(super) fn items(&self) -> Vec<Self> {
        let Some(items) = self.value.as_array() else {
            self.refuse("must be a list: write a dash before each entry");
            return match self.value {
                Value::Object(fields) if fields.is_empty() => Vec::new(),
                _ => vec![self.clone()],
            };
        };
        let items = items.iter().enumerate().map(|(index, value)| Self {
            path: format!("{}[{index}]", self.path),
            name: self.name,
            value,
            problems: self.problems,
        });
        items.collect()
    }

    /// The text of a name. If it is none, what the author may have meant.
    pub(super) fn word(&self) -> Option<String> {
        let word = self.texts().pop_first()?.trim().to_owned();
        (!word.is_empty()).then_some(word)
    }

    /// The text. `None` if it is none.
    pub(super) fn text(&self) -> Option<&'a str> {
        let text = self.value.as_str();
        if text.is_none() {
            self.refuse(match self.value {
                Value::Array(_) | Value::Object(_) | Value::Null => "must be a string",
                Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                    "must be a string: write it in quotes"
                }
            });
        }
        text
    }

    /// The text, and what the author may have meant if it is none. Empty if nobody can tell.
    pub(super) fn texts(&self) -> BTreeSet<String> {
        let Some(text) = self.text() else {
            return plain(self.value);
        };
        let trimmed = text.trim();
        if trimmed != text {
            self.refuse("begins or ends with a space: remove it");
        }
        BTreeSet::from([text.to_owned(), trimmed.to_owned()])
    }

    pub(super) fn number(&self) -> Option<i64> {
        let number = self.value.as_i64();
        if number.is_none() {
            let is_quoted = |text: &str| text.parse::<i64>().is_ok();
            self.refuse(match self.value.as_str().is_some_and(is_quoted) {
                true => "must be a number: write it without quotes",
                false => "must be a number",
            });
        }
        number
    }
}

/// Whether a name is probably another one with a typing mistake.
pub(super) fn is_misspelt(name: &str, right: &str) -> bool {
    let [name, right] = [name, right].map(str::to_lowercase);
    // Short names differ in few letters even if they have nothing in common.
    strsim::osa_distance(&name, &right) <= MISSPELT.min(right.len() / 3)
}

/// The texts that YAML may have read as this value.
pub(super) fn plain(value: &Value) -> BTreeSet<String> {
    match value {
        Value::Bool(is_true) => {
            let text = is_true.to_string();
            let (first, rest) = text.split_at(1);
            let capital = format!("{}{rest}", first.to_uppercase());
            BTreeSet::from([text.to_uppercase(), capital, text])
        }
        // The version 1.10 is the number 1.1.
        Value::Number(number) if number.is_f64() => {
            BTreeSet::from([number.to_string(), format!("{number}0")])
        }
        Value::Number(number) => BTreeSet::from([number.to_string()]),
        Value::String(text) => BTreeSet::from([text.clone()]),
        Value::Array(items) => items.iter().flat_map(plain).collect(),
        Value::Null | Value::Object(_) => BTreeSet::new(),
    }
}
