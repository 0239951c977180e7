//! Settings as given by flags, environment variables, or the file.

use std::collections::BTreeMap;
use std::fmt;

use clap::{Arg, ArgAction, ArgMatches, Command};
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::given::{Given, List};
use super::list;
use super::table::{Form, SECTIONS, Setting, find, settings};
use super::validate::plain;

/// The values by key. Blank ones are omitted, so that a manifest can leave a variable empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options(BTreeMap<&'static str, Vec<Given>>);

impl Options {
    /// The keys of the configuration file: the names of the flags, with `_` instead of `-`.
    pub fn keys() -> impl Iterator<Item = &'static str> {
        settings().map(|setting| setting.key)
    }

    /// Adds the values of `lower` for settings that are not set here.
    #[must_use]
    pub fn or(mut self, lower: Self) -> Self {
        for (key, values) in lower.0 {
            self.0.entry(key).or_insert(values);
        }
        self
    }

    /// Selects a network, as its flag does.
    pub fn of_network(network: &control::Network) -> Self {
        Self([("network", vec![Given::by_flag(network.as_str())])].into())
    }

    /// The settings among these environment variables.
    pub fn of_variables(variables: &BTreeMap<String, String>) -> Self {
        let mut options = Self::default();
        for setting in settings() {
            let text = variables
                .get(&setting.variable())
                .map_or("", String::as_str);
            options.set(setting.key, vec![Given::by_flag(text)]);
        }
        options
    }

    /// This setting alone.
    pub(super) fn only(&self, key: &'static str) -> Self {
        let values = self.0.get_key_value(key);
        Self(
            values
                .map(|(key, values)| (*key, values.clone()))
                .into_iter()
                .collect(),
        )
    }

    /// The values of a setting; empty if it is not set.
    pub(super) fn get(&self, key: &str) -> &[Given] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// The first value of a setting, without blanks and quotes.
    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.get(key).first().map(|given| plain(&given.text))
    }

    fn set(&mut self, key: &'static str, mut values: Vec<Given>) {
        if find(key).is_some_and(|setting| setting.form == Form::List) {
            let items = values.iter().flat_map(|given| {
                list::items(&given.text).into_iter().map(|item| Given {
                    text: item.to_owned(),
                    source: given.source,
                })
            });
            values = items.collect();
        }
        values.retain(|value| !value.text.trim().is_empty());
        if !values.is_empty() {
            self.0.insert(key, values);
        }
    }
}

impl clap::Args for Options {
    fn augment_args(command: Command) -> Command {
        SECTIONS.iter().fold(command, |command, (title, settings)| {
            let command = command.next_help_heading(*title);
            command.args(settings.iter().map(argument))
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Options {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut options = Self::default();
        for key in Self::keys() {
            let values = matches.get_many::<String>(key).unwrap_or_default();
            options.set(key, values.map(|text| Given::by_flag(text)).collect());
        }
        Ok(options)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?.or(std::mem::take(self));
        Ok(())
    }
}

fn argument(setting: &Setting) -> Arg {
    let mut help = setting.help.to_owned();
    if let Some(default) = setting.shown_default() {
        help += &format!(" [default: {default}]");
    }
    let arg = Arg::new(setting.key)
        .long(setting.flag())
        .env(setting.variable())
        .value_name(setting.value)
        .help(help);
    match setting.form {
        Form::Value => arg.allow_negative_numbers(true),
        Form::List => arg.action(ArgAction::Append),
        Form::Flag => arg
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("on"),
    }
}

/// The content of a configuration file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct File {
    pub(super) options: Options,
    /// Unknown keys.
    pub(super) unknown: Vec<String>,
}

impl<'de> Deserialize<'de> for File {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FileVisitor)
    }
}

struct FileVisitor;

impl<'de> Visitor<'de> for FileVisitor {
    type Value = File;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("settings")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<File, A::Error> {
        let mut file = File::default();
        while let Some(key) = map.next_key::<String>()? {
            let values = match find(&key).map(|setting| (setting.key, setting.form)) {
                Some((key, Form::List)) => (key, map.next_value::<List>()?.0),
                Some((key, _)) => (key, vec![map.next_value()?]),
                None => {
                    map.next_value::<IgnoredAny>()?;
                    file.unknown.push(key);
                    continue;
                }
            };
            file.options.set(values.0, values.1);
        }
        Ok(file)
    }
}
