//! The `ingress` commands.

use clap::Subcommand;
use fabric::model::RouteOptions;
use smartnode_api_types::types::{Domain, DomainMachine, DomainRoute, IngressLogin, SetIngressLogin};
use smartnode_api_types::{ops, route_warnings};
use smartnode_settings::error::CliError;

use super::certificate::{MISSING_KEYS_HINT, format_host, format_validity, missing_keys};
use super::lists::list_all;
use super::output::{self, Row};
use super::password_hash::HashPasswordArgs;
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
    /// Hash a password for a route's basic-auth option
    ///
    /// Prompts for the password, or reads it from standard input, and prints USER:HASH. The password stays on this host.
    HashPassword(HashPasswordArgs),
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

/// Omits the values that are too long for a table.
fn summarize(text: &str) -> String {
    // A newer cluster may have options that this binary cannot parse.
    let Ok(mut options) = RouteOptions::parse(text) else { return text.to_owned() };
    let shortened = [
        ("allow", std::mem::take(&mut options.allow).len()),
        ("basic-auth", std::mem::take(&mut options.basic_auth).len()),
        ("forward-auth", usize::from(options.forward_auth.take().is_some())),
        ("verify", usize::from(options.verify.take().is_some())),
        ("headers", std::mem::take(&mut options.headers).len()),
        ("request-headers", std::mem::take(&mut options.request_headers).len()),
    ];
    let names: Vec<&str> = shortened.into_iter().filter(|(_, count)| *count > 0).map(|(name, _)| name).collect();
    format!("{options} {}", names.join(" ")).trim().to_owned()
}

/// Formats the options of a domain's routes: `sticky, /api protocol=h2c`.
fn format_options(routes: &[DomainRoute]) -> String {
    let summary = |route: &DomainRoute| {
        let source = if route.legacy_loopback { " source=loopback" } else { "" };
        format!("{} {}", route.path, summarize(&format!("{}{source}", route.options))).trim().to_owned()
    };
    let mut summaries: Vec<String> =
        routes.iter().filter(|route| route.legacy_loopback || !route.options.is_empty()).map(summary).collect();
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

/// Describes each route whose `forward-auth` URL matches none of the tenant's `domains`.
pub(crate) fn missing_auth_routes(domains: &[Domain]) -> Vec<String> {
    route_warnings::missing_auth_routes(&route_warnings::entries_of(domains), &[])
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
    let domains = list_all(session, ops::ListDomains::at(session.tenant()).full_page()).await?;
    for problem in missing_auth_routes(&domains.items) {
        session.info(&format!("warning: {problem}"));
    }
    if let Some(problem) = missing_keys(&domains.items) {
        session.info(&format!("warning: {problem}"));
        session.info(&format!("hint: {MISSING_KEYS_HINT}"));
    }
    output::print_list(session.global.output, &domains)
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::Certificate;

    use super::*;

    #[test]
    fn forward_auth_without_a_route_is_reported() {
        let domains =
            [("a", "forward-auth=http://b/c?d"), ("b", "forward-auth=http://typo/c")].map(|(host, options)| {
                let route = serde_json::json!({ "path": "", "kind": "service", "name": "web", "options": options });
                let domain = serde_json::json!({ "domain": host, "machines": [], "routes": [route] });
                serde_json::from_value::<Domain>(domain).unwrap()
            });
        assert_eq!(missing_auth_routes(&domains), ["b returns 503: forward-auth target typo/c has no route"]);
    }

    #[test]
    fn long_option_values_are_omitted() {
        let text = format!("sticky header=A:b rate=5/s basic-auth=a:$2b$10${} request-header=C:d", "e".repeat(53));
        assert_eq!(summarize(&text), "sticky rate=5/s basic-auth headers request-headers");
    }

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
            nodes_without_key: Default::default(),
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
