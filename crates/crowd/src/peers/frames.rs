//! The traffic of the peers' pods, and health checks in both directions.

use std::net::Ipv4Addr;

use node::timing::IDLE_TICK_INTERVAL;
use serde_json::{Value, json};
use wire::Mac;
use wire::arp::{self, Arp, Operation};

use super::gossip::HEALTH;
use super::packet::{self, Flow, Received, mac};
use super::{Peers, Timer};

/// The length of a packet of ping(8).
const SMALL: u16 = 84;

impl Peers {
    /// Resolves an address on the router's node, and pings it when the reply arrives.
    pub(crate) fn ping_from(&mut self, index: usize, from: Ipv4Addr, to: Ipv4Addr) {
        let request = Arp::request(mac(from), from, to);
        self.send_frame(index, &request.frame(Mac::BROADCAST));
    }

    /// Whether a ping from this pod was answered.
    pub(crate) fn is_admitted(&self, pod: Ipv4Addr) -> bool {
        self.admitted.contains(&pod)
    }

    /// Each idle node checks one other in a tick, so each is checked as often.
    pub(super) fn check_health(&mut self, index: usize) {
        let next = (index + 1) % self.all.len();
        self.after(IDLE_TICK_INTERVAL, Timer::HealthCheck(next));
        let peer = &self.all[index];
        match peer.router_endpoint {
            Some(to) => self.ping_from(index, peer.pods.endpoint(), to),
            None => self.unicast(index, HEALTH, json!({ "kind": "where" }).to_string().into()),
        }
    }

    pub(super) fn handle_health(&mut self, index: usize, payload: &[u8]) {
        let message: Value = serde_json::from_slice(payload).unwrap_or_default();
        let pods = &self.all[index].pods;
        let endpoint = pods.endpoint();
        if message["kind"] == "where" {
            let ready = json!({ "address": endpoint, "host": pods.bridge(), "mtu": self.mtu() });
            let answer = json!({ "kind": "here", "ready": ready });
            self.unicast(index, HEALTH, answer.to_string().into());
        } else if let Some(Ok(to)) = message["ready"]["address"].as_str().map(str::parse) {
            self.all[index].router_endpoint = Some(to);
            self.ping_from(index, endpoint, to);
        }
    }

    pub(super) fn handle_frame(&mut self, index: usize, frame: &[u8]) {
        let pods = &self.all[index].pods;
        if let Ok(arp) = arp::parse(frame)
            && pods.contains(arp.target_ip)
        {
            return self.handle_arp(index, &arp);
        }
        match packet::receive(frame).filter(|(to, _)| pods.contains(*to)) {
            Some((_, Received::Request(answer))) => self.send_frame(index, &answer),
            Some((to, Received::EchoReply)) => {
                self.counts.checks_answered += u32::from(to == pods.endpoint());
                self.admitted.insert(to);
            }
            None => {}
        }
    }

    fn handle_arp(&mut self, index: usize, arp: &Arp) {
        if arp.operation == Operation::Request {
            return self.send_frame(index, &arp.reply(mac(arp.target_ip)).frame(arp.sender_mac));
        }
        let flow = Flow {
            local: arp.target_ip,
            remote: arp.sender_ip,
            remote_mac: arp.sender_mac,
        };
        self.send_frame(index, &flow.ping(SMALL));
        if flow.local == self.all[index].pods.endpoint() {
            self.send_frame(index, &flow.ping(self.mtu()));
            self.send_frame(index, &flow.syn());
            let local = self.all[index].pods.bridge();
            self.send_frame(index, &Flow { local, ..flow }.udp_echo());
        }
    }
}
