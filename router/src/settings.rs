//! Settings from flags, environment variables and the configuration file.
//!
//! `table` lists every setting once. [`Options`] contains the values as given. Flags take
//! precedence over environment variables, then come the file and the defaults. Validation turns
//! options into [`Settings`] and reports all errors at once.

mod draft;
mod endpoint;
mod given;
mod list;
mod options;
mod resolved;
mod table;
mod validate;
mod values;
mod variables;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use control::{Network, Ranges, shortened};
pub use draft::Draft;
pub use endpoint::{Endpoint, ParseEndpointError};
pub use given::{Given, Source};
pub use options::Options;
use pasted::Position;
pub use resolved::{
    CniDirs, DockerChoice, NodeAddressChoice, PodsToNodes, Settings, kernel_vxlan_port,
};
use strsim::levenshtein as distance;
use toml::Spanned;
pub use variables::{environment_file, skipped_variable, unit_variables};

use crate::state::{StateDir, StateFile, named_file};

/// Largest configuration file in bytes.
const MAX_FILE: usize = 1 << 20;
/// Most invalid settings that an error names.
const SHOWN: usize = 30;

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The setting's key.
    pub key: String,
    /// The invalid value, if there is one.
    pub value: Option<String>,
    /// Where the value comes from.
    pub source: Source,
    /// Its line, if it comes from the file.
    pub line: Option<usize>,
    /// What is wrong, and how to correct it.
    pub message: String,
}

/// Why the settings could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The file cannot be read.
    #[error("cannot read the configuration file {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The file is not TOML, or a value has the wrong type.
    #[error("invalid configuration file {}: {message}", path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The position and the cause.
        message: String,
    },
    /// All invalid values.
    #[error("{}", Faults { file: file.as_deref(), problems })]
    Wrong {
        /// The file that was read, if any.
        file: Option<PathBuf>,
        /// The invalid settings.
        problems: Vec<Problem>,
    },
}

struct Faults<'a> {
    file: Option<&'a Path>,
    problems: &'a [Problem],
}

impl fmt::Display for Faults<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.problems.len() {
            1 => f.write_str("invalid setting:")?,
            n => write!(f, "{n} invalid settings:")?,
        }
        for Problem {
            key,
            value,
            source,
            line,
            message,
        } in self.problems.iter().take(SHOWN)
        {
            write!(f, "\n  {}", shortened(key.clone()))?;
            // People put the password itself there, and errors end up in logs and reports.
            if let Some(value) = value.as_ref().filter(|_| key != "password_file") {
                write!(f, " = {}", shortened(format!("{value:?}")))?;
            }
            match (source, self.file) {
                (Source::Flag, _) => write!(
                    f,
                    " (--{} or WEFT_{})",
                    key.replace('_', "-"),
                    key.to_ascii_uppercase()
                )?,
                (Source::File, Some(file)) => {
                    let line = line
                        .map(|line| format!(", line {line}"))
                        .unwrap_or_default();
                    write!(f, " ({}{line})", file.display())?;
                }
                (Source::File | Source::Default, _) => {}
            }
            write!(f, ": {}", shortened(message.clone()))?;
            let written = value.as_ref().unwrap_or(key).trim();
            let letter = pasted::odd(written)
                .next()
                .filter(|_| key != "password_file");
            if let Some((at, odd)) = pasted::deceptive(written).or(letter) {
                write!(
                    f,
                    ". Character {} is {odd}",
                    written[..at].chars().count() + 1
                )?;
            } else if pasted::has_placeholder(written) {
                f.write_str(". A template has left its placeholder")?;
            }
        }
        match self.problems.len().saturating_sub(SHOWN) {
            0 => Ok(()),
            more => write!(f, "\n  and {more} more"),
        }
    }
}

/// Combines flags, environment and file into settings. A file given as `file` must exist;
/// that of the network is optional.
///
/// # Errors
/// The file cannot be read, or values are invalid. All errors are reported together.
pub fn load(
    flags: Options,
    file: Option<&Path>,
    host_name: &str,
) -> Result<Settings, SettingsError> {
    let default = network_of(&flags).file();
    let path = file.unwrap_or(&default);
    match named_file::read(path, MAX_FILE) {
        Ok(text) => with_file(flags, path, named_file::without_mark(&text), host_name),
        Err(error) if error.kind() == io::ErrorKind::NotFound && file.is_none() => {
            validate::validate(&flags.or(Options::default()), host_name, Vec::new()).map_err(
                |problems| SettingsError::Wrong {
                    file: None,
                    problems,
                },
            )
        }
        Err(error) => Err(SettingsError::Read {
            path: path.to_owned(),
            error,
        }),
    }
}

/// Like [`load`], but goes on with the settings of the last start if the new ones are invalid.
/// Otherwise a typo would cut off the node at its next start.
///
/// # Errors
/// Those of [`load`]: before the first start, and for a flag that somebody has just typed.
pub fn load_or_last(
    flags: Options,
    file: Option<&Path>,
    host_name: &str,
) -> Result<Settings, SettingsError> {
    let given = flags.clone();
    load(flags, file, host_name).or_else(|error| {
        let last = match is_kubernetes(&given) {
            true => last(&given, host_name),
            false => last_on_host(&given, &error, host_name),
        };
        match last {
            Some(last) => Ok(Settings {
                refused: Some(error.to_string()),
                ..last
            }),
            None => Err(error),
        }
    })
}

/// The path of one of a network's files: `/etc/weft/NAME`, or `/etc/weft/NETWORK.NAME` for an
/// additional network.
pub fn beside_file(network: &Network, name: &str) -> PathBuf {
    match network.is_default() {
        true => network.file().with_file_name(name),
        false => network.file().with_extension(name),
    }
}

/// The network that flags select. Validation reports an invalid name.
pub fn network_of(flags: &Options) -> Network {
    let name = flags.text("network");
    name.and_then(|name| name.parse().ok()).unwrap_or_default()
}

fn is_kubernetes(flags: &Options) -> bool {
    let switch = flags.text("kubernetes").map(values::switch);
    switch == Some(Ok(true))
}

/// The name of the Kubernetes Node, if these flags are for its pod network.
pub fn kubernetes_node<'a>(flags: &'a Options, host_name: &'a str) -> Option<&'a str> {
    let network = flags.text("network").map(str::parse);
    let is_default = network.is_none_or(|network| network == Ok(Network::default()));
    (is_kubernetes(flags) && is_default).then(|| flags.text("name").unwrap_or(host_name))
}

/// The settings of the last start in Kubernetes. The name is the given one, because the state
/// directory may be a copy of another node's.
fn last(given: &Options, host_name: &str) -> Option<Settings> {
    let last = stored(&state_dir(given)?)?;
    validate::validate(&given.only("name").or(last), host_name, Vec::new()).ok()
}

/// The same on a host. Valid flags still apply.
fn last_on_host(given: &Options, error: &SettingsError, host_name: &str) -> Option<Settings> {
    let file = match error {
        SettingsError::Read { error, .. } if error.kind() == io::ErrorKind::NotFound => {
            return None;
        }
        SettingsError::Read { path, .. } | SettingsError::Syntax { path, .. } => Some(path),
        SettingsError::Wrong { file, .. } => file.as_ref(),
    };
    // The lines that are still valid may name the state directory.
    let text = file.and_then(|path| Some((path, named_file::read(path, MAX_FILE).ok()?)));
    let lines = text.iter().flat_map(|(path, text)| {
        let lines = named_file::without_mark(text).lines();
        lines.filter_map(|line| Some(read_file(path, line).ok()?.0))
    });
    let dir = state_dir(&lines.fold(given.clone(), Options::or))?;
    let last = stored_in(&StateFile::HostSettings.path(&dir))?;
    let valid = |options| validate::validate(&options, host_name, Vec::new()).ok();
    // There the variables are from a file, too. Children of a service inherit this one.
    let is_service = std::env::var("SYSTEMD_EXEC_PID") == Ok(std::process::id().to_string());
    valid(given.clone().or(last.clone())).or_else(|| valid(last).filter(|_| is_service))
}

/// The state directory, without a validation of the other settings.
fn state_dir(given: &Options) -> Option<PathBuf> {
    const KEY: &str = "state_dir";
    let network = given.text("network").map(str::parse::<Network>);
    let own = network
        .transpose()
        .ok()?
        .unwrap_or_default()
        .default_of(KEY);
    let default = || own.as_deref().or(table::find(KEY).map(|one| one.default));
    given.text(KEY).or_else(default).map(PathBuf::from)
}

fn stored(state_dir: &Path) -> Option<Options> {
    stored_in(&StateFile::Settings.path(state_dir))
}

fn stored_in(path: &Path) -> Option<Options> {
    let text = named_file::read(path, MAX_FILE).ok()?;
    Some(read_file(path, &text).ok()?.0)
}

/// The settings with which the service of a network has started last.
pub fn of_service(network: &Network) -> Option<Settings> {
    let variables = unit_variables(network);
    let given = Options::of_network(network).or(Options::of_variables(&variables));
    let file = variables.get("WEFT_CONFIG").map(Path::new);
    let loaded = load_or_last(given.clone(), file, "node").ok();
    let dir = loaded
        .map(|all| all.state_dir)
        .or_else(|| state_dir(&given))?;
    let last = stored_in(&StateFile::HostSettings.path(&dir))?;
    let mut last = validate::validate(&last, "node", Vec::new()).ok()?;
    last.has_host_files = file.is_none_or(|file| file == network.file());
    Some(last)
}

/// The settings of this node's last start in Kubernetes.
pub fn previous(settings: &Settings) -> Option<Settings> {
    validate::validate(
        &stored(&settings.state_dir)?,
        &settings.name.to_string(),
        Vec::new(),
    )
    .ok()
}

/// The range of the last start in Kubernetes.
pub fn last_ranges(settings: &Settings) -> Option<Ranges> {
    let last = stored(&settings.state_dir)?;
    let texts: Vec<_> = last.get("range").iter().map(|one| &one.text[..]).collect();
    texts.join(",").parse().ok()
}

/// Whether the last start in Kubernetes has answered probes elsewhere.
pub fn has_moved_probes(settings: &Settings) -> bool {
    let last = stored(&settings.state_dir);
    let last = last.and_then(|last| values::address_or_off(last.text("health_address")?).ok());
    last.is_some_and(|last| last != settings.health_address)
}

/// Keeps the settings with which the router has started, for [`load_or_last`].
pub fn keep(settings: &Settings, state: &StateDir) {
    let file = match settings.kubernetes {
        true => StateFile::Settings,
        false => StateFile::HostSettings,
    };
    if settings.refused.is_none() {
        state.store(file, settings.to_toml().into());
    }
}

/// Validates the flags together with the text of a file.
fn with_file(
    flags: Options,
    path: &Path,
    text: &str,
    host_name: &str,
) -> Result<Settings, SettingsError> {
    let (lower, unknown) = read_file(path, text)?;
    validate::validate(&flags.or(lower), host_name, unknown).map_err(|mut problems| {
        let all: BTreeMap<String, Spanned<toml::Value>> = toml::from_str(text).unwrap_or_default();
        let spans = all
            .iter()
            .map(|(key, value)| (table::find(key).map_or(&**key, |one| one.key), value.span()));
        let spans: BTreeMap<_, _> = spans.collect();
        for problem in problems.iter_mut().take(SHOWN) {
            let span = spans
                .get(&*problem.key)
                .filter(|_| problem.source == Source::File);
            problem.line = span.map(|span| {
                // A list may have several lines.
                let item = problem
                    .value
                    .as_ref()
                    .and_then(|item| text.get(span.clone())?.find(item));
                Position::of(text, span.start + item.unwrap_or(0)).line
            });
        }
        let file = Some(path.to_owned());
        SettingsError::Wrong { file, problems }
    })
}

/// Parses the file into options and a list of unknown keys.
fn read_file(path: &Path, text: &str) -> Result<(Options, Vec<Problem>), SettingsError> {
    let syntax = |error| SettingsError::Syntax {
        path: path.to_owned(),
        message: shortened(syntax_message(&error, text)),
    };
    let file: options::File = toml::from_str(text).map_err(syntax)?;
    let unknown = file
        .unknown
        .iter()
        .take(SHOWN)
        .map(|key| unknown(&shortened(key.clone())))
        .collect();
    Ok((file.options, unknown))
}

/// Quotes only the line of a setting. Another line may hold a password, and errors end up in logs.
fn syntax_message(error: &toml::de::Error, text: &str) -> String {
    // The error of a missing end points behind the last line.
    let end = text.trim_ascii_end().len();
    let at = Position::of(text, error.span().map_or(0, |span| span.start).min(end));
    let line = text.lines().nth(at.line - 1).unwrap_or_default();
    // In an array, the parser takes an odd character for an item, and fails at the next one.
    let lines = (1..=at.line).zip(text.lines());
    let odd = lines.filter_map(|(number, line)| {
        let (index, odd) = misplaced(line)?;
        let is_quoted = line[..index].matches(['"', '\'']).count() % 2 == 1;
        let column = Position::of(line, index).column;
        (number == at.line || !is_quoted).then_some((
            Position {
                line: number,
                column,
            },
            odd,
        ))
    });
    let key = line.split(['=', ' ', ':']).find(|word| !word.is_empty());
    match (odd.last(), key.and_then(table::find)) {
        (Some((at, odd)), _) => format!("{at} has {odd}"),
        (None, Some(_)) => error.to_string().trim_end().to_owned(),
        (None, None) => format!("{at}: {}", error.message().trim_end()),
    }
}

/// The first character of a line that may be a syntax error. Letters count only in the key.
fn misplaced(line: &str) -> Option<(usize, pasted::Odd)> {
    let comment = line.find('#').unwrap_or(line.len());
    let value = line.find('=').unwrap_or(0);
    pasted::odd(line).find(|(index, odd)| {
        odd.0.is_control() || *index < comment && (odd.is_deceptive() || *index < value)
    })
}

fn unknown(key: &str) -> Problem {
    let nearest = Options::keys().min_by_key(|candidate| distance(key, candidate));
    let message = match nearest {
        // With more than a third of the letters different, it is probably not a typing mistake.
        Some(near) if distance(key, near) <= key.chars().count().div_ceil(3) => {
            format!("unknown key; did you mean {near}?")
        }
        _ => {
            let known: Vec<_> = Options::keys().collect();
            format!("unknown key; the keys are {}", known.join(", "))
        }
    };
    Problem {
        key: key.to_owned(),
        value: None,
        source: Source::File,
        line: None,
        message,
    }
}

/// Warnings about `WEFT_` variables that are similar to a setting but have no effect. Others are
/// ignored, because Kubernetes sets `WEFT_PORT` and more for a Service called weft.
pub fn misspelt(variables: impl Iterator<Item = String>) -> Vec<String> {
    let known: Vec<_> = Options::keys().chain(["config", "password"]).collect();
    let meant = |variable: String| {
        let plain = pasted::retyped(&variable);
        let key = plain.trim().strip_prefix("WEFT_")?.to_lowercase();
        let near = known.iter().min_by_key(|name| distance(&key, name))?;
        let least = usize::from(plain.trim() == variable);
        (least..=2).contains(&distance(&key, near)).then(|| {
            let near = near.to_uppercase();
            let variable = variable.escape_default();
            format!("{variable} has no effect: did you mean WEFT_{near}?")
        })
    };
    variables.filter_map(meant).collect()
}
