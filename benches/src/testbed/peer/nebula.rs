//! Nebula without a lighthouse. The pods are routed through its TUN.

use std::fs;

use lab::interrupt::Interrupt;

use super::super::Testbed;

const PORT: u16 = 4242;
/// The same as WireGuard's.
const MTU: u16 = 1420;

impl Testbed {
    pub(super) fn nebula(&mut self, interrupt: &Interrupt) -> anyhow::Result<()> {
        self.call(0, "nebula-cert", &["ca", "-name=bench"])?;
        for (index, (own, other)) in [(1, 2), (2, 1)].into_iter().enumerate() {
            let sign = format!("sign -name=n{own} -ip=10.97.0.{own}/24 -subnets=10.32.{own}.0/24");
            self.call(index, "nebula-cert", &Vec::from_iter(sign.split(' ')))?;
            let [local, remote] = [own, other].map(|number| self.setup.address(number));
            // The metric keeps its route apart from the testbed's.
            let config = format!(
                "pki: {{ca: ca.crt, cert: n{own}.crt, key: n{own}.key}}
static_host_map: {{10.97.0.{other}: ['{remote}:{PORT}']}}
listen: {{host: {local}, port: {PORT}, read_buffer: 8388608, write_buffer: 8388608}}
tun:
  dev: tun0
  mtu: {MTU}
  tx_queue: 1000
  unsafe_routes: [{{route: 10.32.{other}.0/24, via: 10.97.0.{other}, metric: 100}}]
firewall:
  inbound: &pods [{{port: any, proto: any, host: any, local_cidr: 10.32.0.0/12}}]
  outbound: *pods
"
            );
            let file = format!("n{own}.yml");
            fs::write(self.directory.path().join(&file), config)?;
            self.daemon(index, "nebula", &["-config", &file], &[])?;
            let tun = self.sides[index].device("tun0", interrupt)?;
            self.sides[index].route(tun.index, None, MTU)?;
        }
        Ok(())
    }
}
