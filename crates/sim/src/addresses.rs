//! Changes the addresses of machines.

use mesh::links::LinkInput;
use node::Input;

use crate::Cluster;
use crate::network::{Arrival, Side};

impl Cluster {
    /// Gives each of these machines the address of the next one, and the last that of the first.
    /// Their connections end without notice.
    pub fn rotate_addresses(&mut self, machines: &[usize]) {
        self.note(|| format!("{machines:?} have the address of the next"));
        self.underlay.rotate(machines);
        for number in machines {
            self.follow_address(*number);
        }
    }

    /// Gives a machine a new address. Its connections end without notice.
    pub fn renumber(&mut self, number: usize) {
        self.note(|| format!("{number} has a new address"));
        self.underlay.renumber(number, self.nodes.len());
        self.follow_address(number);
    }

    /// Takes a machine's addresses, as while it waits for DHCP, or gives them back.
    pub fn set_addressed(&mut self, number: usize, is_addressed: bool) {
        self.note(|| format!("{number} has addresses: {is_addressed}"));
        if is_addressed {
            self.underlay.unaddressed.remove(&number);
            self.report_addresses(number);
            self.retransmit();
        } else {
            self.underlay.unaddressed.insert(number);
        }
    }

    /// Gives a machine a second uplink, and says whether the first one passes UDP.
    pub fn set_first_uplink(&mut self, number: usize, works: bool) {
        self.note(|| format!("the first uplink of {number} works: {works}"));
        self.underlay.first_uplinks.insert(number, works);
        self.report_addresses(number);
    }

    fn follow_address(&mut self, number: usize) {
        self.nodes[number].address = self.underlay.address(number);
        let conns: Vec<_> = self.nodes[number].conns.values().copied().collect();
        for (pipe, _) in conns {
            self.post(pipe, Side::Dialler, Arrival::Lost);
            self.post(pipe, Side::Acceptor, Arrival::Lost);
        }
        self.report_addresses(number);
    }

    fn report_addresses(&mut self, number: usize) {
        let own = self.underlay.addresses(number);
        self.node_input(number, Input::OwnAddresses(own.clone()));
        self.node_input(number, Input::Link(LinkInput::Addresses(own)));
    }
}
