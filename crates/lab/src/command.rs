//! The command line of `weft lab`.

use std::env;
use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, anyhow, bail};
use clap::{Subcommand, value_parser};
use hostnet::errors::ResultExt as _;
use hostnet::netns::NetNs;
use wire::NextHop;

use super::cleanup::Leftovers;
use super::examine::{Examination, examine};
use super::format::FormatArgs;
use super::interrupt::{Interrupt, Interrupted};
use super::layout::{Families, Layout, MAX_NODES, MAX_PODS};
use super::page;
use super::policies::{self, Matrix, PolicyFile};
use super::preflight;
use super::progress::Progress;
use super::report::Report;
use super::rootless;
use super::state::{LabLock, LabState};
use super::status;
use super::ui;
use super::world::{World, WorldOptions};

/// Smallest MTU of the underlay. IPv6 needs 1280 bytes for the pods (RFC 8200 §5), and the
/// encapsulation comes on top.
const MIN_UNDERLAY_MTU: i64 = 1280 + 70;
/// Largest MTU of a veth.
const MAX_UNDERLAY_MTU: i64 = 65_535;

/// Exit statuses of `exec` if the command could not be started, as in shells.
const EXIT_CANNOT_EXECUTE: u8 = 126;
const EXIT_NO_SUCH_COMMAND: u8 = 127;

/// Build a cluster of network namespaces on this machine, test it, show the results, remove it
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    build: BuildArgs,
    #[command(flatten)]
    show: ShowArgs,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Build a cluster and keep it
    Up(UpArgs),
    /// Run a command in a pod or on a node of the cluster
    Exec(ExecArgs),
    /// Show the nodes, links and pods of the cluster
    Status(FormatArgs),
    /// Test the cluster and show the results
    Show(ShowArgs),
    /// Remove the cluster, or the remains of one
    Down,
}

#[derive(Debug, clap::Args)]
struct UpArgs {
    #[command(flatten)]
    build: BuildArgs,
    /// Let the pods talk, and show that in a browser until Ctrl-C
    #[arg(long)]
    ui: bool,
}

#[derive(Debug, clap::Args)]
struct BuildArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(2..=i64::from(MAX_NODES)))]
    nodes: u16,
    /// Number of pods on each node
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u16).range(1..=i64::from(MAX_PODS)))]
    pods: u16,
    /// MTU of the network between the nodes
    #[arg(long, value_name = "BYTES", default_value_t = 1500, value_parser = value_parser!(u16).range(MIN_UNDERLAY_MTU..=MAX_UNDERLAY_MTU))]
    underlay_mtu: u16,
    /// Use this plugin instead of this executable under the name weft-cni
    #[arg(long, value_name = "PATH")]
    cni: Option<PathBuf>,
    /// How pods' packets reach other nodes, as in `weft run`
    #[arg(long, value_name = "PATH", default_value = "auto", value_parser = ["auto", "vxlan", "direct", "userspace"])]
    datapath: String,
    /// Whether packets take the shortcut, as in `weft run`; `on` waits for it, and needs root
    #[arg(long, value_name = "auto|on|off", default_value = "auto", value_parser = ["auto", "on", "off"], hide_possible_values = true)]
    shortcut: String,
    /// Run dual-stack: give pods and nodes IPv4 and IPv6 addresses
    #[arg(long)]
    dual: bool,
    /// Give the routers a password, so that they encrypt what pods send to other nodes
    #[arg(long)]
    encrypt: bool,
    /// Enforce the network policies in these files or directories, and show who reaches whom. The
    /// lab gets the pods of their Deployments, other workloads and selectors. - is standard input
    #[arg(long, value_name = "FILE", num_args = 1..)]
    policy: Vec<PathBuf>,
    /// Log level of the routers, as in `weft run`; the ends of their logs are shown after a failure
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
}

#[derive(Debug, clap::Args)]
struct ShowArgs {
    #[command(flatten)]
    output: FormatArgs,
    /// Do not measure TCP throughput
    #[arg(long)]
    no_throughput: bool,
}

#[derive(Debug, clap::Args)]
struct ExecArgs {
    /// A pod or a node, named as in `weft lab status`
    #[arg(value_name = "POD|NODE")]
    place: String,
    /// The command and its arguments
    #[arg(required = true, last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Runs the command line.
///
/// # Errors
/// The lab cannot run on this machine, or building or removing it failed.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let _turn = rootless::enter()?;
    preflight::check()?;
    let done = match &args.verb {
        None => once(&args.build, &args.show),
        Some(Verb::Up(args)) => up(args),
        Some(Verb::Exec(exec)) => execute(exec),
        Some(Verb::Status(output)) => status::print(&standing()?, output.is_json()),
        Some(Verb::Show(show)) => show_standing(show),
        Some(Verb::Down) => down(),
    };
    match done {
        Err(error) if error.is::<Interrupted>() => {
            let message = match &args.verb {
                Some(Verb::Show(_)) => "interrupted; the lab still runs",
                _ => "interrupted; the lab was removed",
            };
            writeln!(io::stderr(), "{message}").ignore("the terminal may be closed");
            Ok(ExitCode::from(Interrupt::EXIT))
        }
        done => done,
    }
}

/// Builds, examines and removes a cluster.
fn once(build: &BuildArgs, show: &ShowArgs) -> anyhow::Result<ExitCode> {
    let interrupt = Interrupt::install().context("cannot catch signals")?;
    let mut progress = Progress::stderr();
    let lock = LabLock::take(Layout::DEFAULT_NAME)?;
    let examined = build_and_examine(build, show, &interrupt, &mut progress);
    drop(progress);
    lock.remove().context("cannot remove the lock")?;
    let (results, logs) = examined?;
    results.print(show, &logs, false)
}

/// Examines a new lab and removes it. After a failure, also returns the ends of the logs.
fn build_and_examine(
    build: &BuildArgs,
    show: &ShowArgs,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<(Results, String)> {
    remove_remains(progress)?;
    let world = build.world(false, interrupt, progress)?;
    let examined = Results::of(&world, show, interrupt, progress);
    let examined = with_logs(&world, examined);
    progress.step("removing the lab");
    let removed = world.destroy();
    progress.finish();
    let examined = examined?;
    removed?;
    Ok(examined)
}

fn up(args: &UpArgs) -> anyhow::Result<ExitCode> {
    let build = &args.build;
    let interrupt = Interrupt::install().context("cannot catch signals")?;
    let mut progress = Progress::stderr();
    let lock = LabLock::take(Layout::DEFAULT_NAME)?;
    let built =
        remove_remains(&mut progress).and_then(|()| build.world(true, &interrupt, &mut progress));
    let matrix = match &built {
        Ok(world) if world.has_policies() => policies::examine(world, &mut progress).map(Some),
        _ => Ok(None),
    };
    drop(progress);
    lock.remove().context("cannot remove the lock")?;
    let world = built?;
    let routers = status::print(&world, false)?;
    print(&page::functions_off(&super::examine::functions_off(
        &world,
    )?))?;
    let matrix = matrix.context("the lab is built, but cannot be tested")?;
    if let Some(matrix) = &matrix {
        print(&format!("\n{}", policies::render(matrix)))?;
    }
    let addresses = world.pods.iter().map(|pod| pod.address.addr().to_string());
    print(&format!("\n{}", next_steps(addresses, true)))?;
    if args.ui && routers == ExitCode::SUCCESS {
        return ui::serve(&world, &weft(), &interrupt);
    }
    Ok(match matrix.is_none_or(|matrix| matrix.ok) {
        true => routers,
        false => ExitCode::FAILURE,
    })
}

fn show_standing(show: &ShowArgs) -> anyhow::Result<ExitCode> {
    let interrupt = Interrupt::install().context("cannot catch signals")?;
    let world = standing()?;
    let mut progress = Progress::stderr();
    let examined = policies::enforcement::wait(&world, &interrupt, &mut progress)
        .and_then(|()| Results::of(&world, show, &interrupt, &mut progress));
    drop(progress);
    let (results, logs) = with_logs(&world, examined)?;
    results.print(show, &logs, true)
}

/// What the tests of a lab found.
enum Results {
    Network(Box<Report>),
    Policies(Matrix),
}

impl Results {
    /// With network policies, not every pod should reach every other.
    fn of(
        world: &World,
        show: &ShowArgs,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<Self> {
        match world.has_policies() {
            true => policies::examine(world, progress).map(Self::Policies),
            false => {
                let report = examine(world, show.what(), interrupt, progress)?;
                Ok(Self::Network(Box::new(report)))
            }
        }
    }

    /// Whether the routers did what they should.
    fn ok(&self) -> bool {
        match self {
            Self::Network(report) => report.ok,
            Self::Policies(matrix) => matrix.wrong().next().is_none(),
        }
    }

    fn print(&self, show: &ShowArgs, logs: &str, is_standing: bool) -> anyhow::Result<ExitCode> {
        let matrix = match self {
            Self::Network(report) => return print_report(report, show, logs, is_standing),
            Self::Policies(matrix) => matrix,
        };
        print(&match show.output.is_json() {
            true => serde_json::to_string_pretty(matrix)? + "\n",
            false => policies::render(matrix),
        })?;
        if !logs.is_empty() {
            eprintln!("{logs}");
        }
        Ok(if matrix.ok {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        })
    }
}

/// Adds the ends of the routers' logs if anything failed.
fn with_logs(
    world: &World,
    examined: anyhow::Result<Results>,
) -> anyhow::Result<(Results, String)> {
    match examined {
        Ok(report) if report.ok() => Ok((report, String::new())),
        Ok(report) => Ok((report, world.log_tails())),
        Err(error) if error.is::<Interrupted>() => Err(error),
        Err(error) => Err(anyhow!("{error:#}\n{}", world.log_tails())),
    }
}

fn down() -> anyhow::Result<ExitCode> {
    let lock = LabLock::take(Layout::DEFAULT_NAME)?;
    let removed = remove_lab(&mut Progress::stderr());
    lock.remove().context("cannot remove the lock")?;
    removed?;
    Ok(ExitCode::SUCCESS)
}

fn remove_lab(progress: &mut Progress) -> anyhow::Result<()> {
    let leftovers = Leftovers::find(Layout::DEFAULT_NAME);
    if leftovers.is_empty() {
        progress.note("there is no lab");
        return Ok(());
    }
    progress.step(format!("removing {}", leftovers.summary()));
    // The routers of a complete lab stop in order. The remains of others are killed.
    let standing = LabState::load(Layout::DEFAULT_NAME).filter(LabState::is_up);
    match standing.map(|state| World::open(state, &weft())) {
        Some(Ok(world)) => world.destroy()?,
        Some(Err(_)) | None => leftovers.remove()?,
    }
    progress.finish();
    Ok(())
}

/// Replaces this process with the command, inside the namespace. Returns only after an error.
fn execute(exec: &ExecArgs) -> anyhow::Result<ExitCode> {
    let state = LabState::load(Layout::DEFAULT_NAME).context(NO_LAB)?;
    let layout = &state.layout;
    let places: Vec<_> = layout
        .nodes()
        .map(|node| (node.name, node.netns))
        .chain(layout.pods().map(|pod| (pod.name, pod.netns)))
        .chain([("underlay".to_owned(), layout.underlay_netns())])
        .collect();
    // Policies know a pod by the name in its manifest.
    let identities = state
        .pods
        .iter()
        .filter_map(|pod| Some((&pod.name, pod.identity.as_ref()?)));
    let is_own = places.iter().any(|(name, _)| *name == exec.place);
    let of_manifest = identities
        .clone()
        .filter(|(_, one)| !is_own && (one.name == exec.place || one.to_string() == exec.place));
    let place = match Vec::from_iter(of_manifest)[..] {
        [] => &exec.place,
        [(name, _)] => name,
        [(_, first), (_, second), ..] => bail!(
            "several pods are named {:?}: add the namespace, as in {first} or {second}",
            exec.place
        ),
    };
    let named = |name: &String, netns: &String| [name, netns].contains(&place);
    let Some((_, netns)) = places.iter().find(|(name, netns)| named(name, netns)) else {
        let mut names: Vec<_> = places.iter().map(|(name, _)| name.clone()).collect();
        let of_manifests = identities.filter(|(name, one)| one.name != **name);
        names.extend(of_manifests.map(|(_, one)| one.to_string()));
        bail!(
            "the lab has no pod or node {:?}; it has {}",
            exec.place,
            names.join(", ")
        );
    };
    let [program, arguments @ ..] = exec.command.as_slice() else {
        bail!("the command is missing")
    };
    let mut command = Command::new(program);
    command.args(arguments);
    // After `cargo run`, `weft` is not in PATH.
    let own = env::current_exe()?;
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = own.parent().map(PathBuf::from).into_iter();
    command.env(
        "PATH",
        env::join_paths(dirs.chain(env::split_paths(&path)))?,
    );
    if let Some(node) = layout.nodes().find(|node| named(&node.name, &node.netns)) {
        command.env("WEFT_SOCKET", node.socket);
    }
    // execve keeps the network namespace of the calling thread, and ends all others.
    let error = NetNs::open(&NetNs::path(netns))?.run(|| command.exec())?;
    let program = program.display();
    if error.kind() == io::ErrorKind::NotFound {
        eprintln!(
            "weft lab exec: this machine has no program {program}: install it, or run another one"
        );
        return Ok(ExitCode::from(EXIT_NO_SUCH_COMMAND));
    }
    eprintln!("weft lab exec: {program}: {error}");
    Ok(ExitCode::from(EXIT_CANNOT_EXECUTE))
}

const NO_LAB: &str = "there is no lab: build one with `weft lab up`";

/// The lab of an earlier `weft lab up`.
fn standing() -> anyhow::Result<World> {
    let state = LabState::load(Layout::DEFAULT_NAME).context(NO_LAB)?;
    if !state.ready {
        bail!("the lab is incomplete: wait until it is built, or remove it with `weft lab down`");
    }
    World::open(state, &weft())
}

/// Removes the remains of a crashed lab. Fails if there is a complete one. The caller has the lock.
fn remove_remains(progress: &mut Progress) -> anyhow::Result<()> {
    if LabState::load(Layout::DEFAULT_NAME).is_some_and(|state| state.detached && state.is_up()) {
        bail!(
            "there is already a lab: see `weft lab status` or `weft lab show`, or remove it with \
            `weft lab down`"
        );
    }
    let leftovers = Leftovers::find(Layout::DEFAULT_NAME);
    if !leftovers.is_empty() {
        progress.step(format!(
            "removing the remains of an earlier lab: {}",
            leftovers.summary()
        ));
        leftovers.remove()?;
    }
    Ok(())
}

/// Prints the report as text or JSON. Failures also go to standard error.
fn print_report(
    report: &Report,
    show: &ShowArgs,
    logs: &str,
    is_standing: bool,
) -> anyhow::Result<ExitCode> {
    if show.output.is_json() {
        print(&(serde_json::to_string_pretty(report)? + "\n"))?;
    } else {
        print(&page::render(report))?;
        if report.ok {
            let addresses = report.pods.iter().map(|pod| pod.address.addr().to_string());
            print(&format!("\n{}", next_steps(addresses, is_standing)))?;
        }
    }
    if report.ok {
        return Ok(ExitCode::SUCCESS);
    }
    if show.output.is_json() {
        eprint!("{}", page::verdict(report));
    }
    eprintln!("{logs}");
    eprintln!("To investigate, run `weft lab up`, then `weft lab status` and `weft lab exec`.");
    Ok(ExitCode::FAILURE)
}

fn next_steps(addresses: impl Iterator<Item = String>, is_standing: bool) -> String {
    page::next_steps(
        &typed(),
        "node1-pod1",
        &addresses.last().unwrap_or_default(),
        is_standing,
    )
}

/// The command that started this program. After `cargo run`, `weft` is not in PATH.
fn typed() -> String {
    let program = env::args_os().next().unwrap_or_else(|| "weft".into());
    let sudo = match env::var_os("SUDO_COMMAND") {
        Some(_) => "sudo ",
        None => "",
    };
    format!("{sudo}{}", program.display())
}

/// Prints to standard output. A closed pipe is not an error.
fn print(text: &str) -> anyhow::Result<()> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("cannot write to standard output")
        }
        _ => Ok(()),
    }
}

/// The path of this executable. The link stays valid even if the file is replaced by a new build.
fn weft() -> PathBuf {
    PathBuf::from("/proc/self/exe")
}

impl BuildArgs {
    /// Builds the cluster, and waits for the kernel's paths if there are any.
    fn world(
        &self,
        detached: bool,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<World> {
        let options = self.options(detached)?;
        for note in options.policies.iter().flat_map(|policies| &policies.notes) {
            progress.note(note);
        }
        let mut world = World::build(&options, interrupt, progress)?;
        let hop = match self.datapath.as_str() {
            _ if self.encrypt => None,
            "auto" | "vxlan" => Some(NextHop::Vxlan),
            "direct" => Some(NextHop::Direct),
            _ => None,
        };
        if let Some(hop) = hop {
            world = world.settle(hop, interrupt, progress)?;
        }
        if self.shortcut == "on" {
            progress.step("waiting until all pods have the shortcut");
            if let Err(error) = world.start_shortcut(interrupt) {
                world.destroy()?;
                return Err(error);
            }
            progress.finish();
        }
        Ok(world)
    }

    fn options(&self, detached: bool) -> anyhow::Result<WorldOptions> {
        let policies = (!self.policy.is_empty()).then(|| PolicyFile::read(&self.policy));
        let policies = policies.transpose()?;
        let named = policies.as_ref().map_or(0, |policies| policies.pods.len());
        let pods = match u16::try_from(named.div_ceil(usize::from(self.nodes))) {
            Ok(0) => self.pods,
            Ok(pods @ ..=MAX_PODS) => pods,
            _ => bail!(
                "--policy has {named} pods, and a node takes {MAX_PODS}: use --nodes {}",
                named.div_ceil(usize::from(MAX_PODS))
            ),
        };
        Ok(WorldOptions {
            layout: Layout {
                name: Layout::DEFAULT_NAME.to_owned(),
                nodes: self.nodes,
                pods,
                underlay_mtu: self.underlay_mtu,
                underlay: match self.dual {
                    true => Families::Dual,
                    false => Families::Ipv4,
                },
            },
            weft: weft(),
            cni: self.cni.clone(),
            detached,
            supervised: false,
            policies,
            encrypted: self.encrypt,
            router_args: [
                ("--datapath", Some(&*self.datapath)),
                ("--shortcut", Some(&*self.shortcut)),
                ("--log-level", self.log_level.as_deref()),
                ("--range", self.dual.then_some("dual")),
            ]
            .into_iter()
            .filter_map(|(flag, value)| Some([flag.into(), value?.into()]))
            .flatten()
            .collect(),
        })
    }
}

impl ShowArgs {
    const fn what(&self) -> Examination {
        Examination {
            skip_throughput: self.no_throughput,
        }
    }
}
