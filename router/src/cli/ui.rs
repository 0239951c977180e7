//! `weft ui`: shows the cluster in a browser.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use super::print_error;
use super::router::RouterArgs;
use super::terminal::Lifetime;
use crate::http::tcp;
use crate::rules::drop_texts;
use crate::shared::random;
use crate::state::identity::hex;
use ::ui::{Answers, app};

/// Time limit for a view with all its requests to the router. `http::tcp` ends a connection after
/// 10 s, and the page should get the error before that.
const DEADLINE: Duration = Duration::from_secs(8);

/// Flags of `weft ui`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// TCP port of the page on 127.0.0.1; 0 for any free one
    #[arg(long, value_name = "PORT", default_value_t = 6781)]
    port: u16,

    #[command(flatten)]
    lifetime: Lifetime,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    match serve(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(error);
            ExitCode::FAILURE
        }
    }
}

fn serve(args: &Args) -> Result<(), String> {
    let client = args.router.client_within(DEADLINE);
    // Better here than in the browser.
    let cluster = client.clone().patient().cluster();
    cluster.map_err(|error| error.to_string())?;
    let listener = listen(args.port)?;
    let failed = |error: io::Error| format!("cannot serve the page: {error}");
    let port = listener.local_addr().map_err(failed)?.port();
    let token = hex(&random::bytes::<16>().map_err(failed)?);
    println!(
        "http://127.0.0.1:{port}/#token={token}\n\n{}",
        way_there(port)
    );
    args.lifetime.watch();

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.map_err(failed)?.block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener).map_err(failed)?;
        tcp::serve(
            listener,
            app(
                Answers::new(client, DEADLINE, drop_texts().collect()),
                token,
            ),
            Arc::default(),
        )
        .await;
        Ok(())
    })
}

fn listen(port: u16) -> Result<TcpListener, String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| {
        let (why, remedy) = match error.kind() {
            io::ErrorKind::AddrInUse => (
                "another program uses this port, perhaps another weft ui".to_owned(),
                "choose another one with --port, or any free one with --port 0",
            ),
            _ => (error.to_string(), "choose another port with --port"),
        };
        format!("cannot listen on 127.0.0.1:{port}: {why}: {remedy}")
    })?;
    let set = listener.set_nonblocking(true);
    set.map_err(|error| format!("cannot serve the page: {error}"))?;
    Ok(listener)
}

/// How a browser on another machine gets to the page.
fn way_there(port: u16) -> String {
    let variable = |name| {
        std::env::var(name)
            .ok()
            .filter(|value: &String| !value.is_empty())
    };
    // Set in deploy/weft.yaml. `ds/weft` might select the pod of another node.
    let command = match (variable("POD_NAMESPACE"), variable("POD_NAME")) {
        (Some(namespace), Some(pod)) => {
            // Only in Kubernetes.
            format!("kubectl -n {namespace} port-forward {pod} {port}")
        }
        _ => {
            let host = nix::unistd::gethostname().unwrap_or_default();
            let host = host.to_string_lossy();
            format!("ssh -N -L {port}:127.0.0.1:{port} {host}")
        }
    };
    format!(
        "If the browser is on another machine, run this there first:\n  {command}\n\nCtrl-C ends it."
    )
}
