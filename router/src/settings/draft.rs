//! Changes of a configuration file that keep its comments and its other settings.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use toml::{Spanned, Value};

use super::{MAX_FILE, Options, Settings, SettingsError, network_of, read_file, table, with_file};
use crate::state::named_file;

/// The next content of a network's configuration file.
#[derive(Debug, Clone)]
pub struct Draft {
    /// These take precedence over the file.
    flags: Options,
    path: PathBuf,
    text: String,
}

impl Draft {
    /// An empty file for the network that the flags select.
    pub fn empty(flags: Options) -> Self {
        let (path, text) = (network_of(&flags).file(), String::new());
        Self { flags, path, text }
    }

    /// Starts from that network's file, if it exists.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(flags: Options) -> Result<Self, SettingsError> {
        let path = network_of(&flags).file();
        let text = match named_file::read(&path, MAX_FILE) {
            Ok(text) => named_file::without_mark(&text).to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(SettingsError::Read { path, error }),
        };
        Ok(Self { flags, path, text })
    }

    /// The content.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether a flag or the file has a value for this key.
    pub fn has(&self, key: &str) -> bool {
        let file = read_file(&self.path, &self.text);
        !self.flags.get(key).is_empty() || file.is_ok_and(|(file, _)| !file.get(key).is_empty())
    }

    /// Replaces the value of a key, or appends a line.
    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        let value = value.into().to_string();
        let file: BTreeMap<String, Spanned<Value>> = toml::from_str(&self.text).unwrap_or_default();
        let is_key = |written: &str| table::find(written).is_some_and(|found| found.key == key);
        if let Some((_, old)) = file.iter().find(|(written, _)| is_key(written)) {
            return self.text.replace_range(old.span(), &value);
        }
        if !self.text.is_empty() && !self.text.ends_with('\n') {
            self.text.push('\n');
        }
        self.text += &format!("{key} = {value}\n");
    }

    /// The settings with which a router would start.
    ///
    /// # Errors
    /// The content is not TOML, or values are invalid.
    pub fn settings(&self, host_name: &str) -> Result<Settings, SettingsError> {
        with_file(self.flags.clone(), &self.path, &self.text, host_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_value_changes() {
        for (before, after) in [
            ("", "password_file = \"/p\"\n"),
            (
                "# password_file = 1",
                "# password_file = 1\npassword_file = \"/p\"\n",
            ),
            ("mtu = 1300\r\n", "mtu = 1300\r\npassword_file = \"/p\"\n"),
            (
                "# é\npassword-file='' # why\nvni=2",
                "# é\npassword-file=\"/p\" # why\nvni=2",
            ),
        ] {
            let mut draft = Draft::empty(Options::default());
            draft.text = before.to_owned();
            assert!(!draft.has("password_file"));
            draft.set("password_file", "/p");
            assert_eq!(draft.text(), after);
            assert!(draft.has("password_file"));
            assert_eq!(
                draft.settings("a").unwrap().password_file,
                Some("/p".into())
            );
        }
    }
}
