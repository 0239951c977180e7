//! The subnet and the addresses that a runtime asks for. They may be of either family.

use std::net::IpAddr;

use control::{ApiError, AttachRequest, Ranges};
use ipnet::IpNet;

/// The subnet and the address of the ring that a request stands for. The address pool refuses those
/// of its own family that are outside of it.
pub(super) fn in_ring(
    request: &AttachRequest,
    ranges: Ranges,
) -> Result<(Option<IpNet>, Option<IpAddr>), ApiError> {
    let outside = |asked: IpNet| match ranges.embedded() {
        Some(embedded) if asked.addr().is_ipv6() => Err(ApiError::bad_request(
            format!("{asked} is outside of the pods' IPv6 network {embedded}"),
            "its last 32 bits have to be of the IPv4 range",
        )),
        _ => Ok(asked),
    };
    let subnet = request.subnet.map(|asked| match ranges.ring_subnet(asked) {
        Some(subnet) => Ok(subnet),
        None => outside(asked),
    });
    let [first, second] = [request.address, request.second_address].map(|asked| {
        let asked = asked?;
        let address = ranges.ring_address(asked).map(Ok);
        address.or_else(|| Some(outside(asked.into()).map(|net| net.addr())))
    });
    let address = match (first.transpose()?, second.transpose()?) {
        (Some(first), Some(second)) if first != second => return Err(unrelated(request, ranges)),
        (first, second) => first.or(second),
    };
    Ok((subnet.transpose()?, address))
}

fn unrelated(request: &AttachRequest, ranges: Ranges) -> ApiError {
    let asked = [request.address, request.second_address];
    let texts: Vec<_> = asked.iter().flatten().map(IpAddr::to_string).collect();
    let counterpart = asked.into_iter().flatten().find_map(|address| {
        let counterpart = ranges.counterpart(address.into())?.addr();
        Some(format!(
            "ask for one of them: {address} comes with {counterpart}"
        ))
    });
    ApiError::bad_request(
        format!("{} do not belong together", texts.join(" and ")),
        counterpart.unwrap_or_else(|| format!("--range is {ranges}, so ask for one address")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(ranges: &str, subnet: &str, [first, second]: [&str; 2]) -> String {
        let request = AttachRequest {
            subnet: subnet.parse().ok(),
            address: first.parse().ok(),
            second_address: second.parse().ok(),
            ..AttachRequest::default()
        };
        match in_ring(&request, ranges.parse().unwrap()) {
            Ok(found) => format!("{found:?}"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn either_family_selects_the_pair() {
        let (four, six) = ("10.33.0.7", "fd32::10.33.0.7");
        for subnet in ["10.33.0.0/16", "fd32::a21:0/112"] {
            for addresses in [[four, ""], [six, ""], [four, six], [six, four]] {
                let found = ask("dual", subnet, addresses);
                assert_eq!(found, "(Some(10.33.0.0/16), Some(10.33.0.7))");
            }
        }
    }

    #[test]
    fn errors_name_the_address_that_fits() {
        for (ranges, addresses, says) in [
            ("dual", ["fd32::a21:8", "10.33.0.7"], "with fd32::a21:7"),
            ("dual", ["fd32::7", ""], "network fd32::a20:0/108"),
            ("10.32.0.0/12", ["10.33.0.7", "fd32::a21:7"], "one address"),
        ] {
            let error = ask(ranges, "", addresses);
            assert!(error.contains(says), "{error}");
        }
    }
}
