//! Formats a report for people who have never seen an overlay network. It shows what was built,
//! which tests ran, and their results.

mod sections;

#[cfg(test)]
mod tests;

use super::report::{PingReport, Report};

/// Formats the whole page.
pub fn render(report: &Report) -> String {
    let pings = |pings| sections::pings(report, pings);
    let sections = [
        ("The network", sections::network(report)),
        ("Addresses", sections::addresses(report)),
        ("Everyone reaches everyone", pings(&report.pings)),
        (
            "The same over IPv6",
            report.pings_ipv6.as_ref().map(pings).unwrap_or_default(),
        ),
        ("One Ethernet", sections::neighbours(report)),
        ("Between the nodes", sections::links(report)),
        ("MTU", sections::mtu(report)),
        ("On the wire", sections::frames(report)),
    ];
    let mut page = sections::heading(report);
    for (number, (title, body)) in
        (1..).zip(sections.into_iter().filter(|(_, body)| !body.is_empty()))
    {
        page.push_str(&format!("\n{number}. {title}\n\n{body}"));
    }
    page.push_str(&functions_off(&report.off));
    page.push('\n');
    page.push_str(&verdict(report));
    page
}

/// A paragraph about what the kernel lacks, if anything.
pub fn functions_off(off: &[String]) -> String {
    match off {
        [] => String::new(),
        _ => format!(
            "\nOn this kernel (`weft doctor` has the remedies):\n  - {}\n",
            off.join("\n  - ")
        ),
    }
}

/// The last lines: whether all tests passed.
pub fn verdict(report: &Report) -> String {
    let count = |pings: &PingReport| {
        let reached = pings.pairs.iter().filter(|pair| pair.reached);
        format!("{} of {}", reached.count(), pings.pairs.len())
    };
    let word = if report.ok { "OK" } else { "FAILED" };
    let ipv6 = report.pings_ipv6.as_ref();
    let ipv6 = ipv6.map(|pings| format!(" over IPv4, and {} over IPv6", count(pings)));
    let mut text = format!(
        "{word}: {} pairs of pods reached each other{}.\n",
        count(&report.pings),
        ipv6.unwrap_or_default()
    );
    for failure in &report.failures {
        text.push_str(&format!("  - {failure}\n"));
    }
    text
}

/// Suggestions for next steps, with or without a running lab. `weft` is the command that starts
/// this program.
pub fn next_steps(
    weft: &str,
    first_pod: &str,
    second_pod_address: &str,
    is_standing: bool,
) -> String {
    let lead = if is_standing {
        "The lab is running. To explore it:"
    } else {
        "The lab was removed. To keep one and explore it:"
    };
    let mut commands = Vec::new();
    if !is_standing {
        commands.push(("lab up".to_owned(), "build a lab"));
    }
    commands.extend([
        ("lab status".to_owned(), "nodes, links, pods"),
        (
            format!("lab exec {first_pod} -- ping {second_pod_address}"),
            "run a command in a pod",
        ),
        (
            "lab exec node1 -- bash".to_owned(),
            "open a shell on a node",
        ),
        (
            "lab exec node1 -- weft status".to_owned(),
            "a router's status",
        ),
        ("lab show".to_owned(), "this page again"),
        ("lab down".to_owned(), "remove the lab"),
    ]);
    let mut table = super::table::Table::new(&[super::table::Align::Left; 2]);
    for (command, purpose) in commands {
        table.row([format!("{weft} {command}"), purpose.to_owned()]);
    }
    format!("{lead}\n\n{}", table.render(2))
}
