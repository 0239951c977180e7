//! Accepts control connections. Their limits are in `secure`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Length of the kernel's accept queue.
const BACKLOG: i32 = 1024;
/// Pause after a failure of the whole process, such as too many open files.
const PAUSE: Duration = Duration::from_millis(200);

/// Listens on an address. `[::]` includes IPv4, whatever the machine's default is. With a `device`,
/// only on that one.
///
/// # Errors
/// The port is in use, or the address does not belong to this machine.
pub fn listen(address: SocketAddr, device: Option<&str>) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    // Connections of the previous run must not delay a restart.
    socket.set_reuse_address(true)?;
    if let IpAddr::V6(v6) = address.ip() {
        socket.set_only_v6(!v6.is_unspecified())?;
    }
    if let Some(device) = device {
        socket.bind_device(Some(device.as_bytes()))?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Binds the mesh port.
///
/// # Errors
/// See [`listen`].
pub(super) fn bind(address: SocketAddr) -> anyhow::Result<TcpListener> {
    listen(address, None).with_context(|| {
        format!(
            "listen on {address} for other routers: stop the program that uses TCP port {}, or \
            choose another port with --control-port (or address with --listen)",
            address.port()
        )
    })
}

/// Accepts connections until the driver stops.
pub(super) async fn accept(listener: TcpListener, arrivals: mpsc::Sender<(TcpStream, SocketAddr)>) {
    let mut failing = false;
    loop {
        match listener.accept().await {
            Ok(arrival) => {
                failing = false;
                if arrivals.send(arrival).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                // Logged once per failure period.
                if !failing {
                    tracing::warn!(%error, "cannot accept control connections");
                }
                failing = true;
                sleep(PAUSE).await;
            }
        }
    }
}
