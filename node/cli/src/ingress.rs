//! The `ingress` commands.

use clap::Subcommand;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Domain, DomainMachine, DomainRoute, IngressLogin, SetIngressLogin};
use smartnode_settings::error::CliError;

use super::certificate::{format_host, format_validity};
use super::lists::print_all;
use super::output::Row;
use super::session::Session;

/// Maximum number of machines listed per domain.
const UPSTREAMS_SHOWN_MAX: usize = 4;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum IngressCommand {
    /// List HTTP routes
    #[command(visible_alias = "ls")]
    List,
    /// Require a login for a domain, or make it public
    ///
    /// You can set this before the domain has a route.
    Update {
        /// Domain name, such as example.org
        domain: String,
        /// "members" admits only users with a role in the tenant, and forwards their identity to the application;
        /// "none" admits everyone
        #[arg(long, value_name = "POLICY", value_parser = ["members", "none"])]
        login: String,
    },
}

/// Formats a domain's machines with their paths: `web, web-2, /api api`. Long lists are truncated.
fn format_upstreams(machines: &[DomainMachine]) -> String {
    let name = |machine: &DomainMachine| match machine.path.as_str() {
        "" => machine.machine.clone(),
        path => format!("{path} {}", machine.machine),
    };
    let mut names: Vec<String> = machines.iter().take(UPSTREAMS_SHOWN_MAX).map(name).collect();
    if machines.len() > UPSTREAMS_SHOWN_MAX {
        names.push(format!("{} more", machines.len() - UPSTREAMS_SHOWN_MAX));
    }
    names.join(", ")
}

/// Formats the options of a domain's routes: `sticky, /api protocol=h2c`. Header values are too long for a table.
fn format_options(routes: &[DomainRoute]) -> String {
    let summary = |route: &DomainRoute| {
        let (options, more) =
            route.options.split_once("header=").map_or((&route.options[..], ""), |it| (it.0, "headers"));
        format!("{} {options}{more}", route.path).trim().to_owned()
    };
    let mut summaries: Vec<String> = routes.iter().filter(|route| !route.options.is_empty()).map(summary).collect();
    summaries.dedup();
    if summaries.is_empty() { "-".to_owned() } else { summaries.join(", ") }
}

impl Row for Domain {
    const COLUMNS: &'static [&'static str] = &["domain", "upstreams", "ready", "certificate", "requests/s", "options"];
    fn name(&self) -> String {
        self.domain.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let ready = self.machines.iter().filter(|machine| machine.ready).count();
        vec![
            format!("{}{}", format_host(&self.domain), if self.login { " (members)" } else { "" }),
            format_upstreams(&self.machines),
            format!("{ready}/{}", self.machines.len()),
            self.certificate.as_ref().map_or_else(|| "none".into(), |certificate| format_validity(certificate, now_ms)),
            self.requests_per_second.map_or_else(|| "-".into(), |rate| format!("{rate:.1}")),
            format_options(&self.routes),
        ]
    }
}

pub(crate) async fn run(session: &mut Session, command: IngressCommand) -> Result<(), CliError> {
    if let IngressCommand::Update { domain, login } = command {
        let (login, outcome) = if login == "none" {
            (IngressLogin::None, "is now public")
        } else {
            (IngressLogin::Members, "now requires a member login")
        };
        session.write(ops::SetIngressLogin::at(session.tenant(), &domain).body(&SetIngressLogin { login })).await?;
        return session.report_done(&format!("{domain} {outcome}"));
    }
    print_all(session, ops::ListDomains::at(session.tenant()).full_page()).await
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::Certificate;

    use super::*;

    #[test]
    fn row_shows_upstreams_and_certificate_validity() {
        let machine = |path: &str, machine: &str, ready| {
            let (path, machine) = (path.to_owned(), machine.to_owned());
            DomainMachine { path, machine, node: None, port: None, ready }
        };
        let (domain, hour) = ("shop.example.org".to_owned(), 3_600_000);
        let certificate = Certificate { domain: domain.clone(), until_ms: Some(3 * hour), ..Certificate::default() };
        let machines = vec![machine("", "web", true), machine("", "web-2", false), machine("/api", "api", true)];
        let mut row = Domain {
            login: false,
            unicode: None,
            routes: vec![],
            domain,
            url: String::new(),
            machines,
            certificate: Some(certificate),
            requests_per_second: Some(12.34),
        };
        let cells = ["shop.example.org", "web, web-2, /api api", "2/3", "ACME, 1h 0m left", "12.3", "-"];
        assert_eq!(row.cells(2 * hour), cells);
        assert_eq!(row.cells(3 * hour)[3], "ACME, expired");
        row.machines.extend([machine("/b", "b", true), machine("/c", "c", true)]);
        assert!(format_upstreams(&row.machines).ends_with("/b b, 1 more"));
        assert_eq!(row.certificate.unwrap().cells(0).len(), Certificate::COLUMNS.len());
    }
}
