//! The `certificate` commands.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::human;
use fabric::model::{RouteOptions, is_wildcard, unicode_host};
use smartnode_api_types::ops;
use smartnode_api_types::types::{AcmeDnsZone, Certificate, DnsRecord, Domain, DomainRoute, PutCertificate};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use super::flags::Output;
use super::lists::list_all;
use super::output::{self, Row};
use super::session::Session;

const PEM_FILE_BYTES_MAX: u64 = 256 * 1024;
const NAMES_SHOWN_MAX: usize = 10;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum CertificateCommand {
    /// Add or replace a domain's TLS certificate
    Add(AddCertificateArgs),
    /// List certificates
    #[command(visible_alias = "ls")]
    List,
    /// Show a certificate's status and its DNS record
    #[command(visible_alias = "show")]
    Inspect {
        /// Domain name, or a wildcard such as *.example.org
        domain: String,
    },
    /// Delete a domain's certificate
    #[command(visible_alias = "rm")]
    Delete {
        /// Domain name, such as example.org
        domain: String,
    },
    /// Show or set the zone for DNS validation
    ///
    /// Wildcard certificates need this zone. Prints the DNS records that delegate it to the ingress nodes.
    Dns(DnsArgs),
}

impl CertificateCommand {
    pub(crate) fn is_write(&self) -> bool {
        matches!(self, Self::Add(_) | Self::Delete { .. } | Self::Dns(DnsArgs { zone: Some(_), .. }))
    }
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
    /// Replace a working certificate even if the new one is untrusted or lacks a name that is in use
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub struct DnsArgs {
    /// Unused subdomain to delegate, such as acme.example.org, or "off"
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Name outside the zone that resolves to the ingress nodes [default: unchanged, or ns-ZONE]
    #[arg(long, value_name = "NAME", requires = "zone")]
    nameserver: Option<String>,
    /// Port on the ingress nodes that receives queries sent to public port 53 [default: unchanged, or 53]
    #[arg(long, value_name = "PORT", requires = "zone")]
    port: Option<u16>,
}

/// Shows an international name in both forms, since letters of different scripts can look the same.
pub(crate) fn format_host(host: &str) -> String {
    unicode_host(host).map_or_else(|| host.to_owned(), |unicode| format!("{unicode} ({host})"))
}

fn format_names(names: &[String]) -> String {
    let shown = names.iter().take(NAMES_SHOWN_MAX).map(|name| format_host(name)).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_SHOWN_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

pub(crate) const MISSING_KEYS_HINT: &str =
    "send clients to other ingress nodes, add allow-http to the routes, or run: smartnode node promote NODE";

/// Describes the domains that require HTTPS, if some ingress nodes cannot serve their certificates.
pub(crate) fn missing_keys(domains: &[Domain]) -> Option<String> {
    let allows_http = |route: &DomainRoute| RouteOptions::parse(&route.options).is_ok_and(|it| it.allow_http);
    let affected: Vec<&Domain> =
        domains.iter().filter(|it| !it.nodes_without_key.is_empty() && !it.routes.iter().all(allows_http)).collect();
    let nodes = format_names(&affected.first()?.nodes_without_key);
    let names = format_names(&affected.iter().map(|it| it.domain.clone()).collect::<Vec<_>>());
    Some(format!("HTTPS is required for {names}, but workers have only a self-signed certificate: {nodes}"))
}

/// Formats a certificate's source (uploaded or ACME) and its remaining validity.
pub(crate) fn format_validity(certificate: &Certificate, now_ms: u64) -> String {
    let from = if certificate.given { "uploaded" } else { "ACME" };
    match certificate.until_ms {
        None => "pending".to_owned(),
        Some(until_ms) if until_ms <= now_ms => format!("{from}, expired"),
        Some(until_ms) => format!("{from}, {} left", human::duration(Duration::from_millis(until_ms - now_ms))),
    }
}

impl Row for Certificate {
    const COLUMNS: &'static [&'static str] = &["domain", "certificate", "error"];
    fn name(&self) -> String {
        self.domain.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let problem = self.error.as_deref().or(self.pending.as_deref()).unwrap_or("-");
        vec![format_host(&self.domain), format_validity(self, now_ms), problem.to_owned()]
    }
}

/// Uses the syntax of zone files, which DNS providers can import.
fn format_record(DnsRecord { name, kind, value }: &DnsRecord) -> String {
    format!("{name} {kind} {value}\n")
}

fn describe_certificate(certificate: &Certificate, now_ms: u64) -> String {
    let (domain, validity) = (format_host(&certificate.domain), format_validity(certificate, now_ms));
    let mut text = format!("domain:       {domain}\ncertificate:  {validity}\n");
    let names = (!certificate.names.is_empty()).then(|| certificate.names.join(", "));
    let routes = certificate.routed_domains.as_deref().filter(|names| !names.is_empty()).map(format_names);
    for (label, value) in [
        ("names:", &names),
        ("routes:", &routes),
        ("issuer:", &certificate.issuer),
        ("status:", &certificate.pending),
        ("error:", &certificate.error),
    ] {
        if let Some(value) = value {
            text += &format!("{label:14}{value}\n");
        }
    }
    if let Some(record) = &certificate.dns_record {
        text += match is_wildcard(&certificate.domain) {
            true => "\nOrders and renewals need this DNS record:\n",
            false => "\nWith this DNS record, orders and renewals do not need port 80:\n",
        };
        text += &format_record(record);
    }
    text
}

fn describe_zone(zone: &AcmeDnsZone) -> String {
    let records: String = zone.records.iter().map(format_record).collect();
    let advice = match zone.records.len() {
        0 | 1 => "No node runs the ingress yet. Start one with --ingress, and run this command again.",
        _ => "Replace private addresses with public ones, and open public port 53 for UDP and TCP.",
    };
    let (name, port) = (&zone.zone, zone.port.unwrap_or_default());
    format!("Ingress nodes answer for {name} on port {port}. Create these DNS records:\n\n{records}\n{advice}\n")
}

async fn configure_dns(session: &mut Session, DnsArgs { zone, nameserver, port }: DnsArgs) -> Result<()> {
    let zone: AcmeDnsZone = match zone {
        None => session.client.call(ops::GetAcmeDns::at()).await?,
        Some(zone) if zone == "off" => {
            session.confirm("Disable DNS validation, and stop renewing wildcard certificates")?;
            session.write_no_response(ops::DeleteAcmeDns::at()).await?;
            return session.report_done("DNS validation disabled");
        }
        Some(zone) => {
            let current = match session.client.call(ops::GetAcmeDns::at()).await.map_err(CliError::from) {
                Err(error) if error.exit == Exit::NotFound => None,
                current => Some(current?),
            };
            let port = port.or(current.as_ref().and_then(|current| current.port));
            // The default name follows the zone.
            let chosen = current.and_then(|it| it.nameserver.filter(|name| *name != format!("ns-{}", it.zone)));
            let nameserver = nameserver.or(chosen);
            session.write(ops::SetAcmeDns::at().body(&AcmeDnsZone { zone, nameserver, port, records: vec![] })).await?
        }
    };
    output::print_object(session.global.output, &zone, &zone.zone, || describe_zone(&zone))
}

pub(crate) async fn run(session: &mut Session, command: CertificateCommand) -> Result<()> {
    let output = session.global.output;
    match command {
        CertificateCommand::Add(AddCertificateArgs { domain, cert, key, force }) => {
            let body = PutCertificate { chain: read_pem_file(&cert)?, key: read_pem_file(&key)?, force };
            let added = session
                .write(ops::PutCertificate::at(session.tenant(), &domain.to_ascii_lowercase()).body(&body))
                .await?;
            match added.routed_domains.as_deref() {
                Some([]) => session.info("no route uses this certificate yet"),
                Some(names) => session.info(&format!("the certificate covers the routes of {}", format_names(names))),
                None => {}
            }
            output::print_name(output, &added, &added.domain)
        }
        CertificateCommand::List => {
            let all = list_all(session, ops::ListCertificates::at(session.tenant()).full_page()).await?;
            output::print_list(output, &all)?;
            if let Some(pending) = all.items.iter().find(|it| it.pending.is_some() && output == Output::Table) {
                session.info(&format!("hint: for details, run: smartnode certificate inspect '{}'", pending.domain));
            }
            Ok(())
        }
        CertificateCommand::Inspect { domain } => {
            let found =
                session.client.call(ops::GetCertificate::at(session.tenant(), &domain.to_ascii_lowercase())).await?;
            output::print_object(output, &found, &found.domain, || describe_certificate(&found, output::now_ms()))
        }
        CertificateCommand::Delete { domain } => {
            session.confirm(&format!("Delete the certificate for {domain}"))?;
            session
                .write_no_response(ops::DeleteCertificate::at(session.tenant(), &domain.to_ascii_lowercase()))
                .await?;
            session.report_done(&format!("certificate for {domain} deleted"))
        }
        CertificateCommand::Dns(args) => configure_dns(session, args).await,
    }
}

fn read_pem_file(path: &Path) -> Result<String> {
    text::read(path, PEM_FILE_BYTES_MAX).map_err(|error| {
        let failure = CliError::new(Exit::Usage, format!("failed to read {}: {error}", path.display()));
        match error.kind() {
            std::io::ErrorKind::InvalidData => failure.hint("convert DER and PKCS #12 files to PEM with openssl"),
            _ => failure,
        }
    })
}
