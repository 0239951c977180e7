//! Takes the calls of a member that cannot be dialled, as one behind NAT.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use mesh::PREAMBLE_LEN;
use mesh::noise::Channel;

use crate::host::preflight::listen_address;
use crate::settings::Settings;

/// Time limit for each step of a caller.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// This host's mesh port, while no router has it.
pub(super) struct Calls(TcpListener);

impl Calls {
    pub(super) fn listen(settings: &Settings) -> io::Result<Self> {
        let listener = TcpListener::bind((listen_address(settings), settings.control_port))?;
        listener.set_nonblocking(true)?;
        Ok(Self(listener))
    }

    /// A waiting call, in the state of a connection that this host has dialled.
    pub(super) fn take(&self) -> io::Result<TcpStream> {
        let (mut stream, _) = self.0.accept()?;
        stream.set_read_timeout(Some(STEP_TIMEOUT))?;
        stream.read_exact(&mut [0; PREAMBLE_LEN])?;
        stream.write_all(&Channel::turn_around())?;
        // Until the caller begins again, it would drop what follows.
        match stream.peek(&mut [0])? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(stream),
        }
    }
}
