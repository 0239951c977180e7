//! The CNI plugin `weft-cni`: creates and removes the interfaces of pods.
//!
//! A container runtime calls it for each operation, with parameters in the environment and the
//! network configuration on standard input ([CNI specification] 0.3.1, 0.4.0, 1.0.0 and 1.1.0). The
//! result or an error is written to standard output as JSON, and one line for people to standard
//! error.
//!
//! The plugin is stateless. The router assigns addresses. Names of interfaces are derived from the
//! container, so later calls can find them in the kernel. The plugin executes no other programs,
//! except for an IPAM plugin in the configuration (`ipam.type`), and the plugins of a former
//! network ([`DELETE_FOR`]). Other plugins can also use `weft-cni` as their IPAM plugin.
//!
//! Under the name `loopback`, the executable is the plugin of that name.
//!
//! | code | meaning |
//! | --- | --- |
//! | 1 to 7, 11, 50, 51 | defined by the specification |
//! | 100 | a kernel operation failed |
//! | 101 | `CHECK` found a difference from the result of `ADD` |
//! | 102 | the router returned an error or an invalid answer |
//! | 103 | the IPAM plugin in the configuration failed |
//!
//! [CNI specification]: https://github.com/containernetworking/cni/blob/main/SPEC.md

#![cfg_attr(
    not(test),
    warn(clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use control::{Client, DEFAULT_SOCKET, shortened};
use hostnet::errors::ResultExt as _;
use serde_json::{Value, json};

pub use crate::bandwidth::{BANDWIDTH, limits_egress};
use crate::config::{Config, Document, Role};
use crate::delegate::Delegate;
use crate::env::{Env, Parameters, Verb};
use crate::error::{CniError, Code};
pub use crate::former::DELETE_FOR;
use crate::former::Former;
pub use crate::ports::{PORT_MAPPINGS, PORTMAP, published_port};
use crate::version::SpecVersion;

mod add;
mod bandwidth;
mod check;
mod config;
mod del;
mod delegate;
mod env;
mod error;
mod former;
mod gc;
mod ipam;
mod loopback;
mod namespace;
pub mod netavark;
mod pod_settings;
mod ports;
mod replaced;
mod result;
mod source_routes;
mod status;
mod version;
mod veth;

/// Name of the plugin's configuration in the runtime's directory. It sorts before most others,
/// because runtimes use the first one.
pub const CONFLIST: &str = "10-weft.conflist";

/// The capability with which containerd passes a pod's annotations.
pub const POD_ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";

/// Name of the plugin that sets `lo` up.
pub const LOOPBACK: &str = "loopback";

/// Runs the plugin with the environment and the standard streams of the process. The program's name
/// selects the plugin.
pub fn process_main() -> ExitCode {
    let mut arguments = std::env::args_os();
    let program = arguments.next().unwrap_or_default();
    let plugin = match Path::new(&program).ends_with(LOOPBACK) {
        true => loopback::run,
        false => Call::run,
    };
    let status = run(
        plugin,
        &arguments.collect::<Vec<_>>(),
        &|name| std::env::var_os(name),
        &mut io::stdin().lock(),
        &mut io::stdout().lock(),
        &mut io::stderr().lock(),
    );
    ExitCode::from(status)
}

/// The CNI versions that another plugin supports. `None` if it cannot run, for example without its
/// libc, or does not answer.
pub fn versions_of(plugin: &Path) -> Option<Vec<String>> {
    Delegate::versions(plugin)
}

/// Runs the plugin. Returns the exit status: 0, or 1 after an error.
///
/// `arguments` do not include the program's name. Runtimes pass none; `--version` and `--help` are
/// for people.
pub fn main_entry(
    arguments: &[OsString],
    env: &dyn Fn(&str) -> Option<OsString>,
    stdin: &mut dyn Read,
    stdout: &mut dyn Write,
    stderr: &mut dyn Write,
) -> u8 {
    run(Call::run, arguments, env, stdin, stdout, stderr)
}

fn run(
    plugin: fn(&mut Call, &Env<'_>, &mut dyn Read) -> Result<Done, CniError>,
    arguments: &[OsString],
    env: &dyn Fn(&str) -> Option<OsString>,
    stdin: &mut dyn Read,
    stdout: &mut dyn Write,
    stderr: &mut dyn Write,
) -> u8 {
    if let Some(text) = for_people(arguments) {
        return u8::from(stdout.write_all(text.as_bytes()).is_err());
    }
    let started = Instant::now();
    let mut call = Call {
        subject: String::new(),
        version: SpecVersion::LATEST,
    };
    let outcome = plugin(&mut call, &Env(env), stdin).and_then(|done| {
        write_json(stdout, &done.output).map_err(|error| {
            // The runtime does not know of the attachment, so it must not remain.
            let undone = done.undo.map(add::Undo::run).unwrap_or_default();
            CniError::new(Code::Io, "cannot write the result", error.to_string())
                .with_cleanup_errors(&undone)
        })?;
        Ok(done.summary)
    });
    let subject = &call.subject;
    let took = started.elapsed().as_secs_f64() * 1e3;
    let (status, line) = match outcome {
        Ok(summary) => (0, format!("weft-cni: {subject}: {summary} in {took:.1} ms")),
        Err(error) => {
            write_json(stdout, &Some(error_result(call.version, &error)))
                .ignore("the log line and the exit status also report the error");
            let code = error.code as u32;
            (
                1,
                format!("weft-cni: {subject}: error {code} after {took:.1} ms: {error}"),
            )
        }
    };
    writeln!(stderr, "{}", one_line(&shortened(line))).ignore("the line is only informational");
    status
}

/// Removes line breaks and control characters. Otherwise values from elsewhere could forge lines in
/// the runtime's log.
fn one_line(text: &str) -> String {
    let visible = |c: char| if c.is_control() { '\u{fffd}' } else { c };
    text.chars().map(visible).collect()
}

/// The outcome of an operation.
struct Done {
    /// The result for standard output.
    output: Option<Value>,
    /// A summary for the log.
    summary: String,
    /// Undoes the operation if the result cannot be written.
    undo: Option<add::Undo>,
}

/// What is known about the call, for messages.
struct Call {
    subject: String,
    version: SpecVersion,
}

impl Call {
    fn read_verb(&mut self, env: &Env<'_>) -> Result<Verb, CniError> {
        self.subject = "call without CNI_COMMAND".to_owned();
        let verb = Verb::read(env)?;
        self.subject = verb.as_str().to_owned();
        Ok(verb)
    }

    fn run(&mut self, env: &Env<'_>, stdin: &mut dyn Read) -> Result<Done, CniError> {
        let verb = self.read_verb(env)?;
        let input = read_input(stdin)?;
        if verb == Verb::Version {
            return answer_version(&input, &SpecVersion::supported());
        }
        if let Some(former) = Former::parse(&input) {
            return former.run(verb, env);
        }
        let document = Document::parse(&input)?;
        self.version = document.version;
        check_version(verb, self.version)?;
        let config = Config::read(document)?;
        let socket = match (&config.socket, &config.network) {
            (Some(socket), _) => socket.clone(),
            (None, Some(network)) => network.socket(),
            (None, None) => env
                .optional("WEFT_SOCKET")?
                .unwrap_or(DEFAULT_SOCKET.into())
                .into(),
        };
        let router = |deadline| Client::new(PathBuf::clone(&socket), deadline);
        let delegate = match &config.role {
            Role::Delegating(name) => Some(Delegate::find(name, env, &input)?),
            Role::Network | Role::Ipam => None,
        };
        match verb {
            Verb::Gc => {
                let collected = gc::gc(&config, &router(RELEASE_DEADLINE));
                return and_delegate(delegate.as_ref(), verb, collected).map(done);
            }
            Verb::Status => {
                let status = status::status(&config, &router(STATUS_DEADLINE));
                return and_delegate(delegate.as_ref(), verb, status).map(done);
            }
            Verb::Add | Verb::Check | Verb::Del | Verb::Version => {}
        }
        let parameters = Parameters::read(env, verb)?;
        let pod = match &parameters.args.pod {
            Some(pod) => format!(" pod {}/{}", pod.namespace, pod.name),
            None => String::new(),
        };
        let attachment = &parameters.attachment;
        self.subject = format!(
            "{}{pod} container {} {}",
            verb.as_str(),
            attachment.container_id,
            attachment.ifname
        );
        let (parameters, config) = (&parameters, &config);
        match (verb, &config.role) {
            (Verb::Add, Role::Ipam) => {
                let release = router(RELEASE_DEADLINE);
                let (result, summary) =
                    ipam::add(parameters, config, &router(ATTACH_DEADLINE), &release)?;
                Ok(Done {
                    output: Some(result),
                    ..done(summary)
                })
            }
            (Verb::Check, Role::Ipam) => {
                ipam::check(parameters, config, &router(STATUS_DEADLINE)).map(done)
            }
            (_, Role::Ipam) => ipam::del(parameters, &router(RELEASE_DEADLINE)).map(done),
            (Verb::Add, _) => {
                let release = router(RELEASE_DEADLINE);
                let attach = router(ATTACH_DEADLINE);
                let may_be_limited = !config.is_unlimited && bandwidth::is_installed(env);
                let added = add::add(
                    parameters,
                    config,
                    delegate,
                    may_be_limited,
                    &attach,
                    release,
                )?;
                Ok(Done {
                    output: Some(added.result),
                    summary: added.summary,
                    undo: Some(added.undo),
                })
            }
            (Verb::Check, _) => {
                let checked = check::check(parameters, config, &router(STATUS_DEADLINE));
                and_delegate(delegate.as_ref(), verb, checked).map(done)
            }
            _ => {
                let deleted = del::del(parameters, &router(RELEASE_DEADLINE));
                and_delegate(delegate.as_ref(), verb, deleted).map(done)
            }
        }
    }
}

fn answer_version(input: &[u8], supported: &[&str]) -> Result<Done, CniError> {
    // Runtimes may send no input with `VERSION`.
    let asked = if input.trim_ascii().is_empty() {
        b"{}"
    } else {
        input
    };
    let document: Value = serde_json::from_slice(asked).map_err(|error| {
        CniError::new(
            Code::Decode,
            "cannot decode standard input",
            error.to_string(),
        )
    })?;
    let version = match document.get("cniVersion") {
        None => SpecVersion::LATEST.as_str(),
        Some(Value::String(version)) => version,
        Some(other) => {
            let text = format!("cniVersion is {other}, not a string");
            return Err(CniError::new(
                Code::Decode,
                "cannot decode standard input",
                text,
            ));
        }
    };
    let output = json!({"cniVersion": version, "supportedVersions": supported});
    Ok(Done {
        output: Some(output),
        ..done(supported.join(", "))
    })
}

/// Time limit for allocating an address. The router usually has free addresses and answers in less
/// than a millisecond. It takes longer only if it has to ask its peers for more. Kubelet gives up
/// on the sandbox after two minutes.
const ATTACH_DEADLINE: Duration = Duration::from_secs(10);

/// Time limit for a release. After that, it is stored as pending.
const RELEASE_DEADLINE: Duration = Duration::from_secs(3);

/// Time limit for `STATUS`. Some runtimes call it every five seconds.
const STATUS_DEADLINE: Duration = Duration::from_secs(3);

/// Largest accepted input, in bytes. A `GC` with 10,000 attachments has about 1 MiB.
const MAX_INPUT: u64 = 8 << 20;

/// Calls the other IPAM plugin even if our own part failed, so that it releases its addresses.
fn and_delegate(
    delegate: Option<&Delegate>,
    verb: Verb,
    ours: Result<String, CniError>,
) -> Result<String, CniError> {
    let Some(delegate) = delegate else {
        return ours;
    };
    match (ours, delegate.call(verb)) {
        (Ok(summary), Ok(_)) => Ok(summary),
        (Ok(_), Err(error)) | (Err(error), Ok(_)) => Err(error),
        (Err(error), Err(more)) => Err(error.with_cleanup_errors(&[more.to_string()])),
    }
}

fn done(summary: String) -> Done {
    Done {
        output: None,
        summary,
        undo: None,
    }
}

fn read_input(stdin: &mut dyn Read) -> Result<Vec<u8>, CniError> {
    let bad = |why: String| CniError::new(Code::Io, "cannot read standard input", why);
    let mut input = Vec::new();
    stdin
        .take(MAX_INPUT + 1)
        .read_to_end(&mut input)
        .map_err(|error| bad(error.to_string()))?;
    match input.len() as u64 > MAX_INPUT {
        true => Err(bad(format!("it is longer than {MAX_INPUT} bytes"))),
        false => Ok(input),
    }
}

/// Refuses operations that the version of the configuration does not define.
fn check_version(verb: Verb, version: SpecVersion) -> Result<(), CniError> {
    let since = match verb {
        Verb::Add | Verb::Del | Verb::Version => SpecVersion::V0_3_1,
        Verb::Check => SpecVersion::V0_4_0,
        Verb::Gc | Verb::Status => SpecVersion::V1_1_0,
    };
    if version >= since {
        return Ok(());
    }
    let (verb, version, since) = (verb.as_str(), version.as_str(), since.as_str());
    Err(CniError::new(
        Code::IncompatibleVersion,
        format!("cniVersion {version:?} does not define {verb}"),
        format!("it is available since {since}"),
    ))
}

fn error_result(version: SpecVersion, error: &CniError) -> Value {
    json!({
        "cniVersion": version.as_str(),
        "code": error.code as u32,
        "msg": shortened(error.msg.clone()),
        "details": shortened(error.details.clone()),
    })
}

fn write_json(out: &mut dyn Write, value: &Option<Value>) -> io::Result<()> {
    let Some(value) = value else { return Ok(()) };
    out.write_all(format!("{value}\n").as_bytes())?;
    out.flush()
}

fn for_people(arguments: &[OsString]) -> Option<String> {
    let name = concat!("weft-cni ", env!("CARGO_PKG_VERSION"));
    let versions = SpecVersion::supported().join(", ");
    match arguments.first()?.to_str() {
        Some("--version" | "-V") => Some(format!("{name} (CNI {versions})\n")),
        Some("--help" | "-h") => Some(format!(
            "{name}: the CNI plugin of weft, for container runtimes (CNI {versions}).\n\
             It needs CNI_COMMAND and other variables in the environment, and the network\n\
             configuration on standard input; install it as /opt/cni/bin/weft-cni.\n\
             Under the name {LOOPBACK}, it sets lo up in a pod.\n"
        )),
        _ => None,
    }
}
