//! `--site all`: one list from all sites.

use serde::de::DeserializeOwned;
use smartnode_api_types::ops::{Call, JsonOperation};
use smartnode_api_types::types::{AllSitesList, List};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::flags::Output;
use crate::output::{self, Row};
use crate::session::Session;

/// Prints one of the tenant's collections with a site column, and names the sites that did not respond.
pub(crate) async fn print<T: Row + DeserializeOwned>(
    session: &mut Session,
    call: Call<impl JsonOperation<Output = List<T>>>,
) -> Result<()> {
    let list: AllSitesList = session.client.call_as(call).await?;
    if !session.global.quiet {
        crate::warnings::warn_if_stale(list.staleness_ms);
    }
    let (mut rows, mut names, now_ms) = (Vec::new(), Vec::new(), output::now_ms());
    let mut missing = list.missing_sites.clone();
    for item in &list.items {
        let site = item["at_site"].as_str().unwrap_or_default().to_owned();
        match serde_json::from_value::<T>(item.clone()) {
            Ok(item) => {
                names.push(format!("{site}/{}", item.name()));
                rows.push([vec![site], item.cells(now_ms)].concat());
            }
            Err(error) => drop(missing.insert(site, format!("invalid response: {error}"))),
        }
    }
    match session.global.output {
        Output::Table => output::print(&output::format_table(&[&["site"], T::COLUMNS].concat(), &rows))?,
        Output::Name => output::print(&output::join_lines(&names))?,
        format => output::print_details(format, &list, "")?,
    }
    for (site, reason) in missing {
        output::print_diagnostic(&format!("warning: the list lacks site {site}: {reason}"));
    }
    if !list.unreachable.is_empty() {
        let nodes = list.unreachable.join(", ");
        output::print_diagnostic(&format!("warning: machine status is incomplete: no response from {nodes}"));
    }
    Ok(())
}

pub(crate) fn not_a_list() -> CliError {
    let lists = "machines, services, projects, apps, images, volumes, networks, secrets, ingress routes and standbys";
    CliError::new(Exit::Usage, format!("--site all works only for lists of {lists}"))
        .hint("name one site; to deploy at several, use --sites")
}
