//! `weft status names`: the names of the containers of all nodes.

use control::NameStatus;
use hostnet::errors::ResultExt as _;

use super::{Format, write_table};
use crate::cli::shown;

pub(super) fn show(names: &[NameStatus], format: Format) -> Result<String, String> {
    if format == Format::Json {
        let json = serde_json::to_string_pretty(names).map(|json| json + "\n");
        return json.map_err(|error| format!("cannot write the names as JSON: {error}"));
    }
    if names.is_empty() {
        return Ok(
            "no DNS records: no container of Docker or Podman runs in this network\n".to_owned(),
        );
    }
    let titles = ["NAME", "ADDRESS", "NODE", "CONTAINER"].map(str::to_owned);
    let rows = names.iter().map(|one| {
        [&one.name, &one.address.to_string(), &one.node, &one.pod].map(|text| shown(text))
    });
    let mut out = String::new();
    write_table(
        &mut out,
        &[titles].into_iter().chain(rows).collect::<Vec<_>>(),
    )
    .ignore("writing to a String does not fail");
    Ok(out)
}
