//! Checks that data returns unchanged, on the machines of `.ci/kernels`. Without an argument, it is
//! the server. With the server's address, it sends datagrams and requests of many lengths, and a
//! stream.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

const PORT: u16 = 7;
/// The machines have no DNS server, so a client sends the answer that it wants to get.
const DNS_PORT: u16 = 53;
/// An emulated machine can stall for long.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);
const STREAM_LEN: usize = 1 << 20;
/// How long a datagram may take, and how many may be lost. A card that restarts loses some.
const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_LOST: usize = 5;

fn main() -> io::Result<()> {
    match std::env::args().nth(1) {
        Some(server) => check(server.parse().map_err(io::Error::other)?),
        None => serve(),
    }
}

fn serve() -> io::Result<()> {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT))?;
    for port in [PORT, DNS_PORT] {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?;
        thread::spawn(move || -> io::Result<()> {
            let mut datagram = [0; 2048];
            loop {
                let (len, client) = socket.recv_from(&mut datagram)?;
                socket.send_to(&datagram[..len], client)?;
            }
        });
    }
    for stream in listener.incoming() {
        let stream = stream?;
        stream.set_nodelay(true)?;
        thread::spawn(move || io::copy(&mut &stream, &mut &stream));
    }
    Ok(())
}

fn check(server: IpAddr) -> io::Result<()> {
    let server = SocketAddr::new(server, PORT);
    let numbers = (0_u32..).map(|number| number.wrapping_mul(0x9e37_79b9));
    let data: Vec<u8> = numbers
        .flat_map(u32::to_be_bytes)
        .take(STREAM_LEN)
        .collect();
    let messages = || (0..200).map(|number| &data[number..][..1 + number * 331 % 1300]);
    let mut answer = vec![0; STREAM_LEN];

    let (socket, mut lost) = (UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?, 0);
    socket.connect(server)?;
    socket.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
    for message in messages() {
        socket.send(message)?;
        // An answer may also be late.
        let received = std::iter::from_fn(|| {
            let len = socket.recv(&mut answer).ok()?;
            assert!(messages().any(|sent| *sent == answer[..len]));
            Some(answer[..len] == *message)
        });
        lost += usize::from(!received.into_iter().any(|is_it| is_it));
        assert!(lost <= MAX_LOST, "datagrams get lost");
    }

    let mut stream = &TcpStream::connect_timeout(&server, STREAM_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(STREAM_TIMEOUT))?;
    for message in messages().chain([&data[..]]) {
        let (mut sender, answer) = (stream, &mut answer[..message.len()]);
        thread::scope(|scope| {
            scope.spawn(move || sender.write_all(message));
            stream.read_exact(answer)
        })?;
        assert!(answer == message, "{} bytes are changed", message.len());
    }
    Ok(())
}
