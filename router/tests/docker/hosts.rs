//! Hosts with systemd, Docker and Podman on a LAN with a resolver. All are namespaces.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use hostnet::netns::NetNs;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, PacketFlag, RCODE, ResourceRecord, TYPE};
use tempfile::TempDir;

/// Time limit for things that take a second on an idle machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);
const HERE: &str = env!("CARGO_MANIFEST_DIR");

/// Files that each host has. No controller of control groups is delegated to it.
const FILES: [(&str, &str); 3] = [
    ("etc/hosts", "127.0.0.1 localhost\n"),
    (
        "etc/containers/containers.conf",
        "[containers]\npids_limit = 0\n",
    ),
    (
        "etc/systemd/resolved.conf",
        "[Resolve]\nDNS=192.0.2.254\nFallbackDNS=\nDomains=\nLLMNR=no\nMulticastDNS=no\nResolveUnicastSingleLabel=yes\n",
    ),
];

/// The image `box` is busybox, which answers on TCP 80 with the address of the client.
const IMAGES: &str = r#"
    mkdir -p /tmp/image/{bin,www/cgi-bin} && cd /tmp/image && cp /usr/bin/busybox bin && busybox --install -s bin
    for link in bin/*; do [ $link = bin/busybox ] || ln -sf busybox $link; done
    printf '#!/bin/sh\necho; echo client $REMOTE_ADDR\n' >www/cgi-bin/index.cgi && chmod +x www/cgi-bin/index.cgi
    tar -cf ../image.tar .
    for runtime in $runtimes; do
      $runtime import -c 'CMD ["httpd", "-f", "-h", "/www"]' -c 'STOPSIGNAL SIGKILL' ../image.tar box
    done"#;

/// Stand-ins for the manual's images. They have no program that the official image lacks, and its
/// port and requirements. Alpine is a busybox without `httpd`. The others are a slim Debian, which
/// has neither `ping` nor `wget`.
const OFFICIAL_IMAGES: &str = r#"
    cd /tmp; mkdir -p alpine/bin debian/{bin,opt}; cp -r image/www debian
    cp -a image/bin/{busybox,sh,nslookup,ping,sleep,timeout,wget} alpine/bin
    cp -L --parents /bin/sh /usr/bin/getent $(ldd /usr/bin/getent | grep -o '/lib[^ ]*') debian
    cp /usr/bin/busybox debian/opt/httpd
    import() {
      for runtime in $runtimes; do
        tar -cC $2 . | $runtime import -c "CMD [\"sh\", \"-c\", \"$3\"]" -c 'STOPSIGNAL SIGKILL' - $1
      done
    }
    serve='exec /opt/httpd -f -h /www -p'
    import alpine alpine sh
    import nginx debian "$serve 80"
    import redis debian "$serve 6379"
    import postgres debian ": \${POSTGRES_PASSWORD:?}; $serve 5432""#;

/// A process that ends with its standard input.
struct Held(Child);

impl Held {
    /// Returns the process ID that it prints.
    fn spawn(command: &mut Command) -> (Self, String) {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        assert!(!line.is_empty(), "{command:?} has failed");
        (Self(child), line.trim().to_owned())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        self.0.wait().unwrap();
    }
}

/// 192.0.2.0/24. Its resolver, 192.0.2.254, knows `hostN` and the names in [`answer`].
pub(crate) struct Lan {
    root: PathBuf,
    pid: String,
    /// The first three octets.
    subnet: String,
    _held: Held,
}

impl Lan {
    pub(crate) fn new() -> Self {
        let root = std::env::var_os("WEFT_TEST_HOST").expect("WEFT_TEST_HOST is set");
        let mounts = fs::read_to_string("/proc/mounts").unwrap();
        assert!(mounts.contains(" cgroup2 rw"), "the hosts need cgroup v2");
        let (held, pid) = bridge("192.0.2");
        let netns = NetNs::open(Path::new(&format!("/proc/{pid}/ns/net"))).unwrap();
        let socket = netns
            .run(|| UdpSocket::bind("192.0.2.254:53"))
            .unwrap()
            .unwrap();
        thread::spawn(move || resolve(&socket));
        let listener = netns.run(|| TcpListener::bind("192.0.2.254:53"));
        let listener = listener.unwrap().unwrap();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                thread::spawn(move || converse(stream));
            }
        });
        Self {
            root: root.into(),
            pid,
            subnet: "192.0.2".to_owned(),
            _held: held,
        }
    }

    /// 192.168.N.0/24, behind a router at 192.0.2.10N whose NAT gives each flow a random port.
    pub(crate) fn behind_nat(&self, number: u8) -> Self {
        let subnet = format!("192.168.{number}");
        let (held, pid) = bridge(&subnet);
        assert!(self.can(&format!(
            "ip link add nat{number} up master lan type veth peer name wan netns {pid}"
        )));
        let inner = Self {
            root: self.root.clone(),
            pid,
            subnet,
            _held: held,
        };
        assert!(inner.can(&format!(
            "ip link set wan up; ip address add 192.0.2.10{number}/24 dev wan
            echo 1 >/proc/sys/net/ipv4/ip_forward
            nft 'table ip nat {{
              chain out {{ type nat hook postrouting priority 100; oifname wan masquerade fully-random; }}
              chain ports {{ type nat hook prerouting priority -100; }}
              chain own {{ type filter hook input priority 0; iifname wan drop; }}
            }}'"
        )));
        inner
    }

    /// Starts hosts with images for these runtimes. They are called host1 and so on.
    pub(crate) fn hosts<const N: usize>(&self, runtimes: &str) -> [Host<'_>; N] {
        thread::scope(|scope| {
            let started = std::array::from_fn(|index| {
                scope.spawn(move || {
                    Host::new(self, index + 1, &format!("host{}", index + 1), runtimes)
                })
            });
            started.map(|host| host.join().unwrap())
        })
    }

    /// The network namespace of another machine of the LAN.
    pub(crate) fn netns(&self) -> NetNs {
        NetNs::open(Path::new(&format!("/proc/{}/ns/net", self.pid))).unwrap()
    }

    /// Runs a script on another machine of the LAN. Returns whether it succeeds.
    pub(crate) fn can(&self, script: &str) -> bool {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.pid, "--net", "bash", "-ec", script]);
        command.output().unwrap().status.success()
    }
}

/// A network namespace with the bridge `lan`, and its process ID.
fn bridge(subnet: &str) -> (Held, String) {
    let script = format!(
        "ip link set lo up; ip link add lan up address 02:00:00:00:00:fe type bridge
        ip address add {subnet}.254/24 dev lan; echo $$; exec cat"
    );
    Held::spawn(Command::new("unshare").args(["--net", "sh", "-ec", &script]))
}

fn resolve(socket: &UdpSocket) {
    let mut buffer = [0; 1500];
    while let Ok((len, asker)) = socket.recv_from(&mut buffer) {
        // The host may be gone.
        let _ = socket.send_to(&answer(&buffer[..len]), asker);
    }
}

fn converse(mut stream: TcpStream) -> std::io::Result<()> {
    loop {
        let mut len = [0; 2];
        stream.read_exact(&mut len)?;
        let mut query = vec![0; u16::from_be_bytes(len).into()];
        stream.read_exact(&mut query)?;
        let reply = answer(&query);
        let len = u16::try_from(reply.len()).unwrap_or(0).to_be_bytes();
        stream.write_all(&[&len, &reply[..]].concat())?;
    }
}

fn answer(query: &[u8]) -> Vec<u8> {
    let asked = Packet::parse(query).unwrap();
    let question = &asked.questions[0];
    let last = match &*question.qname.to_string().to_lowercase() {
        "nas" | "example.test" => Some(99),
        "vps.example.com" => Some(1),
        "home.example.com" => Some(102),
        name => name
            .strip_prefix("host")
            .and_then(|number| number.parse().ok()),
    };
    let mut reply = Packet::new_reply(asked.id());
    reply.set_flags(PacketFlag::RECURSION_AVAILABLE | PacketFlag::RECURSION_DESIRED);
    reply.questions.push(question.clone());
    *reply.opt_mut() = asked.opt().cloned();
    match last {
        None => *reply.rcode_mut() = RCODE::NameError,
        Some(last) if question.qtype == TYPE::A.into() => {
            let address = RData::A(Ipv4Addr::new(192, 0, 2, last).into());
            reply.answers.push(ResourceRecord::new(
                question.qname.clone(),
                CLASS::IN,
                0,
                address,
            ));
        }
        Some(_) => {}
    }
    reply.build_bytes_vec().unwrap()
}

/// A host. Its resolver is on 127.0.0.53.
pub(crate) struct Host<'a> {
    lan: &'a Lan,
    number: usize,
    name: String,
    /// With the process ID of its systemd; `None` while it is off.
    running: Option<(Held, String)>,
    disk: TempDir,
}

impl<'a> Host<'a> {
    pub(crate) fn new(lan: &'a Lan, number: usize, name: &str, runtimes: &str) -> Self {
        let disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let units = ["weft.service", "weft@.service"].map(|unit| {
            let text = fs::read_to_string(format!("{HERE}/../deploy/{unit}")).unwrap();
            (format!("etc/systemd/system/{unit}"), text)
        });
        let files = FILES.map(|(path, text)| (path.to_owned(), text.to_owned()));
        for (path, text) in files.into_iter().chain(units) {
            let path = disk.path().join("upper").join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let mut host = Self {
            lan,
            number,
            name: name.to_owned(),
            running: None,
            disk,
        };
        host.boot();
        host.run(&format!("runtimes='{runtimes}'{IMAGES}"));
        host
    }

    /// Adds the images that the manual's commands name.
    pub(crate) fn add_official_images(&self, runtimes: &str) {
        self.run(&format!("runtimes='{runtimes}'{OFFICIAL_IMAGES}"));
    }

    /// Starts it, after a loss of power if it runs.
    pub(crate) fn boot(&mut self) {
        self.halt();
        let mut command = Command::new(format!("{HERE}/tests/docker/host"));
        command.arg(&self.lan.root).arg(self.disk.path());
        command.args([&self.number.to_string(), &self.lan.pid]);
        command.args([&self.name, &self.lan.subnet]);
        self.running = Some(Held::spawn(command.env("WEFT", env!("CARGO_BIN_EXE_weft"))));
        // Until then, a command would see the files of this machine.
        let name = format!("/proc/{}/comm", self.pid());
        while fs::read_to_string(&name).unwrap_or_else(|_| panic!("{}", self.console()))
            != "systemd\n"
        {
            thread::sleep(Duration::from_millis(20));
        }
        self.until("state=$(systemctl is-system-running --wait) || [ \"$state\" = degraded ]");
    }

    pub(crate) fn halt(&mut self) {
        self.running = None;
    }

    fn pid(&self) -> &str {
        &self.running.as_ref().expect("the host runs").1
    }

    fn console(&self) -> String {
        fs::read_to_string(self.disk.path().join("console")).unwrap_or_default()
    }

    fn output(&self, script: &str) -> Output {
        let mut command = Command::new("nsenter");
        command.args(["--target", self.pid(), "--all", "env", "-i", "HOME=/root"]);
        command.arg("WEFT_ALLOW_ANYONE=true");
        command.args([
            "PATH=/usr/local/bin:/usr/sbin:/usr/bin",
            "timeout",
            "120",
            "bash",
            "-ec",
        ]);
        // Unlike `!`, `not` ends a script.
        command.arg(format!("not() {{ ! \"$@\"; }}; cd; {script}"));
        command.stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a script that has to succeed. Returns its output.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        self.within(Duration::ZERO, script)
    }

    /// Repeats a script until it succeeds. Returns its output.
    #[track_caller]
    pub(crate) fn until(&self, script: &str) -> String {
        self.within(PATIENCE, script)
    }

    #[track_caller]
    fn within(&self, limit: Duration, script: &str) -> String {
        let end = Instant::now() + limit;
        loop {
            let Output {
                status,
                stdout,
                stderr,
            } = self.output(script);
            let [stdout, stderr] =
                [stdout, stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
            if status.success() {
                return stdout.trim().to_owned();
            }
            if Instant::now() > end {
                let log = self
                    .output("weft status || :; journalctl -o cat -n 40 -u 'weft*'")
                    .stdout;
                let log = String::from_utf8_lossy(&log);
                panic!("{}: {script}\n{stdout}{stderr}\n{log}", self.name);
            }
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Starts the router as a service with these settings, and as the packages install it.
    pub(crate) fn start_weft(&self, settings: &str) {
        let peer = if self.number == 1 {
            "ipam_init = \"seed=host1\""
        } else {
            "peer = \"host1\""
        };
        self.run(&format!(
            "mkdir -p /etc/weft /usr/lib/netavark; ln -sf /usr/local/bin/weft /usr/lib/netavark/weft-netavark
            printf '%s\n' '{peer}' '{settings}' >/etc/weft/weft.toml
            systemctl enable weft; systemctl restart weft; weft status --wait"
        ));
    }

    /// Installs this package in place of the executable and the units that the host has come with.
    pub(crate) fn install_package(&self, package: &Path) {
        fs::copy(package, format!("/proc/{}/root/root/weft.deb", self.pid())).unwrap();
        self.run(
            "[ ! -e /usr/local/bin/weft ] || umount /usr/local/bin/weft
            rm -f /usr/local/bin/weft /etc/systemd/system/weft{,@}.service; dpkg -i weft.deb",
        );
    }

    /// Copies a program from this machine's `PATH` to the home directory.
    pub(crate) fn add_program(&self, name: &str) {
        let path = std::env::var_os("PATH").unwrap();
        let mut files = std::env::split_paths(&path).map(|dir| dir.join(name));
        let file = files
            .find(|file| file.exists())
            .unwrap_or_else(|| panic!("{name} is missing"));
        fs::copy(file, format!("/proc/{}/root/root/{name}", self.pid())).unwrap();
    }

    /// Puts the last release where a package has its executable.
    pub(crate) fn install_last_release(&self) {
        let release = std::env::var_os("WEFT_TEST_LAST_RELEASE");
        let release = release.expect("WEFT_TEST_LAST_RELEASE is set");
        fs::copy(release, format!("/proc/{}/root/usr/bin/weft", self.pid())).unwrap();
        self.run("umount /usr/local/bin/weft; rm /usr/local/bin/weft");
    }

    /// Runs a script that replaces the router, and waits for the next one.
    pub(crate) fn hand_over(&self, script: &str) {
        let starts = "journalctl -b -u weft | grep -c 'router started'";
        let before = self.until(starts);
        self.run(script);
        self.until(&format!("[ $({starts}) -gt {before} ]"));
    }

    /// Makes Docker ask the LAN's resolver from its containers.
    pub(crate) fn use_resolver_of_lan(&self) {
        self.run("rm /etc/resolv.conf; echo nameserver 192.0.2.254 >/etc/resolv.conf");
    }

    /// The host's own network namespace.
    pub(crate) fn own_netns(&self) -> NetNs {
        NetNs::open(Path::new(&format!("/proc/{}/ns/net", self.pid()))).unwrap()
    }

    /// The network namespace of one of Docker's containers.
    pub(crate) fn netns(&self, container: &str) -> NetNs {
        self.netns_of("docker", container)
    }

    /// The same for any runtime.
    pub(crate) fn netns_of(&self, runtime: &str, container: &str) -> NetNs {
        let pid = self.run(&format!(
            "{runtime} inspect -f '{{{{.State.Pid}}}}' {container}"
        ));
        let path = format!("/proc/{}/root/proc/{pid}/ns/net", self.pid());
        NetNs::open(Path::new(&path)).unwrap()
    }

    /// The address of one of Docker's containers.
    #[track_caller]
    pub(crate) fn address(&self, container: &str) -> String {
        self.until(&format!("docker inspect -f '{{{{.NetworkSettings.Networks.weft.IPAddress}}}}' {container} | grep '^10'"))
    }
}
