//! The configuration of the mesh and its links, from the settings and what the start has found.

use mesh::links::LinkConfig;
use mesh::{Config, Hello, Signer};

use crate::host::Underlay;
use crate::settings::Settings;
use crate::shared::clock::unix_ms;
use crate::shared::random;
use crate::state::identity::Identity;

/// Random bits of a run ID, below the time in milliseconds.
const RANDOM_BITS: u32 = 20;

pub(crate) fn mesh_config(
    settings: &Settings,
    identity: &Identity,
    mtu: u16,
) -> anyhow::Result<Config> {
    let me = Hello {
        id: identity.id,
        name: settings.name.clone(),
        public_key: identity.public,
        // Of two copies of a machine, the later one gives out no addresses.
        run: unix_ms() << RANDOM_BITS | random::number()? >> (u64::BITS - RANDOM_BITS),
        control_port: settings.control_port,
        vxlan_port: settings.vxlan_port,
        vni: settings.vni,
        mtu,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        sleeve_port: settings.sleeve_port,
        seen: None,
        is_target: false,
    };
    let signer = Signer::new(identity.private, random::bytes()?);
    let mut config = Config::new(me, signer, random::number()?);
    // If the clock is wrong, other nodes correct the incarnation.
    config.first_version = unix_ms();
    config.discovery = settings.discovery;
    config.roaming = settings.roaming;
    // In Kubernetes, the Nodes are the members.
    config.stays_member = !settings.kubernetes;
    config.limits.connections = settings.conn_limit;
    Ok(config)
}

/// The configuration of the links to peers.
pub(crate) fn link_config(
    settings: &Settings,
    me: &Hello,
    underlay: &Underlay,
    has_password: bool,
) -> anyhow::Result<LinkConfig> {
    Ok(LinkConfig {
        sleeve_port: settings.sleeve_port,
        addresses: underlay.addresses.clone(),
        underlay_mtu: underlay.mtu,
        mtu: me.mtu,
        sealed: has_password && !settings.password_transition,
        seals_on_demand: has_password && settings.password_transition,
        trusted: settings.plain_subnets(),
        tunnels: underlay.tunnels.clone(),
        public_failover: settings.public_failover,
        ..LinkConfig::new(me.id, me.run, random::number()?)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use control::timing::{CONNECT_TIMEOUT_SECS, FIRST_PROBES_PER_SECOND};
    use mesh::links::LinkTiming;

    #[test]
    fn health_knows_the_rate_of_first_probes() {
        let rate = LinkTiming::default().urgent_rate;
        assert_eq!(u64::from(rate), FIRST_PROBES_PER_SECOND);
    }

    #[test]
    fn health_waits_for_the_start_of_a_slow_link() {
        let lag = node::timing::link_lag(Duration::from_millis(1250));
        assert!(lag <= Duration::from_secs(CONNECT_TIMEOUT_SECS));
    }
}
