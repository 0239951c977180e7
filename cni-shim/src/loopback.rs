//! The CNI plugin `loopback`: sets `lo` up in a pod. containerd calls it for each pod, in addition
//! to the network's plugins.
//!
//! It accepts all versions of the specification, because the runtime chooses one for this call.
//! `CNI_IFNAME` and `CNI_ARGS` are ignored.

use std::io::Read;
use std::path::Path;

use hostnet::{Link, NetNs, Netlink, NetlinkError};
use ipnet::IpNet;
use serde_json::{Value, json};

use crate::env::{Env, Verb};
use crate::error::{CniError, Code};
use crate::result::ip_entry;
use crate::version::SpecVersion;
use crate::{Call, Done, answer_version, check_version, done, namespace, read_input};

const VERSIONS: [&str; 7] = [
    "0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0",
];
const INTERFACE: &str = "lo";

pub(crate) fn run(call: &mut Call, env: &Env<'_>, stdin: &mut dyn Read) -> Result<Done, CniError> {
    let verb = call.read_verb(env)?;
    let input = read_input(stdin)?;
    if verb == Verb::Version {
        return answer_version(&input, &VERSIONS);
    }
    let config: Value = serde_json::from_slice(&input).map_err(|error| {
        let msg = "cannot decode standard input";
        CniError::new(Code::Decode, msg, error.to_string())
    })?;
    let version = version_of(&config)?;
    // Older versions have the same verbs and errors as 0.3.1.
    call.version = SpecVersion::parse(version).unwrap_or(SpecVersion::V0_3_1);
    check_version(verb, call.version)?;
    if let Some(id) = env.optional("CNI_CONTAINERID")? {
        call.subject = format!("{} container {id}", verb.as_str());
    }
    match verb {
        Verb::Add => {
            let path = env.required("CNI_NETNS")?;
            let (mut netlink, lo) = interface(&namespace::open(Path::new(&path))?)?;
            netlink.set_up(lo.index).map_err(failed)?;
            let addresses = netlink.addresses(lo.index).map_err(failed)?;
            // In a chain, the result of the earlier plugins passes unchanged.
            let output = match config.get("prevResult").filter(|prev| !prev.is_null()) {
                Some(prev) => prev.clone(),
                None => result(version, call.version, &path, &addresses),
            };
            Ok(Done {
                output: Some(output),
                ..done("lo is up".to_owned())
            })
        }
        Verb::Check => {
            let path = env.required("CNI_NETNS")?;
            match interface(&namespace::open(Path::new(&path))?)?.1.up {
                true => Ok(done("lo is up".to_owned())),
                false => Err(CniError::new(Code::NotAsAdded, "lo is down", "")),
            }
        }
        Verb::Del => del(env).map(|summary| done(summary.to_owned())),
        Verb::Gc | Verb::Status | Verb::Version => Ok(done("nothing to do".to_owned())),
    }
}

/// A configuration without a version has the first one.
fn version_of(config: &Value) -> Result<&'static str, CniError> {
    let asked = &config["cniVersion"];
    if asked.is_null() || asked == "" {
        return Ok(VERSIONS[0]);
    }
    let known = VERSIONS.into_iter().find(|version| asked == version);
    known.ok_or_else(|| {
        CniError::new(
            Code::IncompatibleVersion,
            format!("cniVersion {asked} is not supported"),
            format!("use one of {}", VERSIONS.join(", ")),
        )
    })
}

fn del(env: &Env<'_>) -> Result<&'static str, CniError> {
    const GONE: &str = "the namespace is gone";
    let Some(path) = env.optional("CNI_NETNS")? else {
        return Ok(GONE);
    };
    let path = Path::new(&path);
    let pod = match namespace::open(path) {
        Ok(pod) => pod,
        Err(error) if error.code == Code::Kernel => return Err(error),
        // After a reboot, the path is missing or an ordinary file.
        Err(_) => return Ok(GONE),
    };
    if namespace::refuse_own(&pod, path).is_err() {
        return Ok("the host's lo stays up");
    }
    let (mut netlink, lo) = interface(&pod)?;
    netlink.set_down(lo.index).map_err(failed)?;
    Ok("lo is down")
}

fn interface(pod: &NetNs) -> Result<(Netlink, Link), CniError> {
    let mut netlink = Netlink::open_in(pod).map_err(failed)?;
    let lo = netlink.link(INTERFACE).map_err(failed)?;
    let lo = lo.ok_or_else(|| CniError::new(Code::Kernel, "CNI_NETNS has no interface lo", ""))?;
    Ok((netlink, lo))
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failed(error: NetlinkError) -> CniError {
    CniError::kernel("cannot configure lo", &error)
}

fn result(version: &str, format: SpecVersion, sandbox: &str, addresses: &[IpNet]) -> Value {
    let mut result = json!({ "cniVersion": version, "dns": {} });
    if version < "0.3.0" {
        for address in addresses {
            let family = if address.addr().is_ipv4() {
                "ip4"
            } else {
                "ip6"
            };
            result[family] = json!({ "ip": address });
        }
        return result;
    }
    let ips = addresses.iter().map(|address| {
        let mut ip = ip_entry(format, *address, &[]);
        // containerd takes an address without an interface for one of eth0.
        ip["interface"] = json!(0);
        ip
    });
    result["ips"] = ips.collect();
    result["interfaces"] =
        json!([{ "name": INTERFACE, "mac": "00:00:00:00:00:00", "sandbox": sandbox }]);
    result
}
