//! A value as the user wrote it, before validation.
//!
//! Flags, environment and file all provide text. So one validation handles them all, and errors can
//! quote the value.

use std::fmt;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// Where a value comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A flag or its environment variable.
    Flag,
    /// The configuration file.
    File,
    /// The default.
    Default,
}

/// A value's text and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Given {
    /// As written. Numbers and booleans from the file are converted to text.
    pub text: String,
    /// Where it comes from.
    pub source: Source,
}

impl Given {
    pub(super) fn by_flag(text: &str) -> Self {
        Self {
            text: text.to_owned(),
            source: Source::Flag,
        }
    }

    fn in_file(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            source: Source::File,
        }
    }
}

struct ScalarVisitor;

impl Visitor<'_> for ScalarVisitor {
    type Value = Given;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a number or a boolean")
    }

    fn visit_str<E>(self, text: &str) -> Result<Given, E> {
        Ok(Given::in_file(text))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Given, E> {
        Ok(Given::in_file(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Given, E> {
        Ok(Given::in_file(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Given, E> {
        Ok(Given::in_file(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Given, E> {
        Ok(Given::in_file(value.to_string()))
    }
}

impl<'de> Deserialize<'de> for Given {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor)
    }
}

/// A list. In the file, it is an array or a string with commas.
pub(super) struct List(pub(super) Vec<Given>);

struct ListVisitor;

impl<'de> Visitor<'de> for ListVisitor {
    type Value = List;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of strings, or one string with commas")
    }

    fn visit_str<E>(self, text: &str) -> Result<List, E> {
        Ok(List(vec![Given::in_file(text)]))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<List, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = seq.next_element()? {
            list.push(item);
        }
        Ok(List(list))
    }
}

impl<'de> Deserialize<'de> for List {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ListVisitor)
    }
}
