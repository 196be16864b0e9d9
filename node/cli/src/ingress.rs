//! The `ingress` commands (`list`, `update`) and the `certificate` commands (`add`, `list`, `delete`).
#![expect(clippy::disallowed_methods, reason = "reads files of the user, which no seam covers")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::human;
use serde_json::json;
use smartnode_api_types::backend::Method;
use smartnode_api_types::client::encode_segment;
use smartnode_api_types::types::{Certificate, Domain, DomainMachine, IngressLogin, PutCertificate, SetIngressLogin};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit};

use super::flags::ListArgs;
use super::lists::{list_all, list_query};
use super::output::{self, Row};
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

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum CertificateCommand {
    /// Add or replace a domain's TLS certificate
    Add(AddCertificateArgs),
    /// List certificates
    #[command(visible_alias = "ls")]
    List,
    /// Delete a domain's certificate
    #[command(visible_alias = "rm")]
    Delete {
        /// Domain name, such as example.org
        domain: String,
    },
}

#[derive(Debug, Args)]
pub struct AddCertificateArgs {
    /// Domain name, or a wildcard such as *.example.org
    domain: String,
    /// PEM file with the certificate chain
    #[arg(long, value_name = "FILE", value_parser = text::path_parser())]
    cert: PathBuf,
    /// PEM file with the private key
    #[arg(long, value_name = "FILE", value_parser = text::path_parser())]
    key: PathBuf,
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

/// Formats a certificate's source (uploaded or ACME) and its remaining validity.
fn format_validity(certificate: &Certificate, now_ms: u64) -> String {
    let from = if certificate.given { "uploaded" } else { "ACME" };
    match certificate.until_ms {
        None => "pending".to_owned(),
        Some(until_ms) if until_ms <= now_ms => format!("{from}, expired"),
        Some(until_ms) => format!("{from}, {} left", human::duration(Duration::from_millis(until_ms - now_ms))),
    }
}

impl Row for Domain {
    const COLUMNS: &'static [&'static str] = &["domain", "upstreams", "ready", "certificate", "requests/s"];
    fn name(&self) -> String {
        self.domain.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let ready = self.machines.iter().filter(|machine| machine.ready).count();
        vec![
            format!("{}{}", self.domain, if self.login { " (members)" } else { "" }),
            format_upstreams(&self.machines),
            format!("{ready}/{}", self.machines.len()),
            self.certificate.as_ref().map_or_else(|| "none".into(), |certificate| format_validity(certificate, now_ms)),
            self.requests_per_second.map_or_else(|| "-".into(), |rate| format!("{rate:.1}")),
        ]
    }
}

impl Row for Certificate {
    const COLUMNS: &'static [&'static str] = &["domain", "certificate", "error"];
    fn name(&self) -> String {
        self.domain.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let problem = self.error.clone().unwrap_or_else(|| "-".into());
        vec![self.domain.clone(), format_validity(self, now_ms), problem]
    }
}

pub(crate) async fn run(session: &mut Session, command: IngressCommand) -> Result<(), CliError> {
    if let IngressCommand::Update { domain, login } = command {
        let (login, outcome) = if login == "none" {
            (IngressLogin::None, "is now public")
        } else {
            (IngressLogin::Members, "now requires a member login")
        };
        let path = session.tenant_path(&format!("domains/{}/login", encode_segment(&domain)));
        session.write::<_, SetIngressLogin>(Method::PUT, &path, &SetIngressLogin { login }).await?;
        return session.report_done(&format!("{domain} {outcome}"));
    }
    let path = session.tenant_path("domains");
    output::print_list(
        session.global.output,
        &list_all::<Domain>(session, &path, &list_query(&ListArgs::default())).await?,
    )
}

pub(crate) async fn run_certificate(session: &mut Session, command: CertificateCommand) -> Result<(), CliError> {
    let output = session.global.output;
    let path =
        |session: &Session, domain: &str| session.tenant_path(&format!("certificates/{}", encode_segment(domain)));
    match command {
        CertificateCommand::Add(AddCertificateArgs { domain, cert, key }) => {
            let body = PutCertificate { chain: read_pem_file(&cert)?, key: read_pem_file(&key)? };
            let domain = domain.to_ascii_lowercase();
            let added: Certificate = session.write(Method::PUT, &path(session, &domain), &body).await?;
            output::print_object(output, &added, &added.domain, || format!("{}\n", added.domain))
        }
        CertificateCommand::List => {
            let path = session.tenant_path("certificates");
            let all = list_all::<Certificate>(session, &path, &list_query(&ListArgs::default())).await?;
            output::print_list(output, &all)
        }
        CertificateCommand::Delete { domain } => {
            let domain = domain.to_ascii_lowercase();
            session.confirm(&format!("Delete the certificate for {domain}"))?;
            session.write_no_response(Method::DELETE, &path(session, &domain), &json!({})).await?;
            session.report_done(&format!("certificate for {domain} deleted"))
        }
    }
}

fn read_pem_file(path: &Path) -> Result<String, CliError> {
    std::fs::read_to_string(path)
        .map_err(|error| CliError::new(Exit::Usage, format!("failed to read {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_upstreams_and_certificate_validity() {
        let machine = |path: &str, machine: &str, ready| {
            let (path, machine) = (path.to_owned(), machine.to_owned());
            DomainMachine { path, machine, node: None, port: None, ready }
        };
        let (domain, hour) = ("shop.example.org".to_owned(), 3_600_000);
        let certificate =
            Certificate { domain: domain.clone(), given: false, until_ms: Some(3 * hour), error: None, revision: 1 };
        let machines = vec![machine("", "web", true), machine("", "web-2", false), machine("/api", "api", true)];
        let mut row = Domain {
            login: false,
            domain,
            url: String::new(),
            machines,
            certificate: Some(certificate),
            requests_per_second: Some(12.34),
        };
        let cells = ["shop.example.org", "web, web-2, /api api", "2/3", "ACME, 1h 0m left", "12.3"];
        assert_eq!(row.cells(2 * hour), cells);
        assert_eq!(row.cells(3 * hour)[3], "ACME, expired");
        row.machines.extend([machine("/b", "b", true), machine("/c", "c", true)]);
        assert!(format_upstreams(&row.machines).ends_with("/b b, 1 more"));
        assert_eq!(row.certificate.unwrap().cells(0).len(), Certificate::COLUMNS.len());
    }
}
