//! `domain`: the domains that a tenant owns.

use clap::Subcommand;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{DomainProof, OwnedDomain};
use smartnode_settings::error::Result;

use super::flags::PlainListArgs;
use super::lists::print_all;
use super::output::{self, Row};
use super::session::Session;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum DomainCommand {
    /// Add a domain to the tenant
    ///
    /// Operators assign the domain directly. Other users receive instructions for proving that they own it.
    #[command(visible_alias = "create")]
    Add {
        /// Domain name, such as example.org
        name: String,
    },
    /// List the tenant's domains
    ///
    /// To see their routes, use smartnode ingress list.
    #[command(visible_alias = "ls")]
    List(PlainListArgs),
    /// Show or set the sites that serve a domain's requests
    ///
    /// Requests go to the first site that has a ready machine.
    Route {
        /// Host name, such as shop.example.org
        name: String,
        /// Sites in order of preference, as in local,ams
        #[arg(long, value_name = "SITE,...", value_delimiter = ',')]
        sites: Vec<String>,
    },
    /// Release a domain, so that another tenant can add it
    #[command(visible_aliases = ["rm", "delete"])]
    Remove {
        /// Domain name, such as example.org
        name: String,
    },
}

impl Row for OwnedDomain {
    const COLUMNS: &'static [&'static str] = &["name", "subdomains", "verified by", "added"];
    fn name(&self) -> String {
        self.name.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let (subdomains, proof) = match self.proof {
            DomainProof::Granted => ("yes", "operator"),
            DomainProof::Dns => ("yes", "DNS"),
            DomainProof::Http => ("no", "HTTP"),
        };
        let lapsed = self.lapsed_ms.map(|since| format!(", lapsed {}", human::age(now_ms, since))).unwrap_or_default();
        let name = super::certificate::format_host(&self.name);
        vec![name, subdomains.to_owned(), format!("{proof}{lapsed}"), human::age(now_ms, self.created_ms)]
    }
}

pub(crate) async fn run(session: &mut Session, command: DomainCommand) -> Result<()> {
    let output = session.global.output;
    match command {
        DomainCommand::Add { name } => {
            let domain = session.write(ops::ClaimDomain::at(session.tenant(), &name)).await?;
            output::print_name(output, &domain, &domain.name)
        }
        DomainCommand::List(_) => print_all(session, ops::ListOwnedDomains::at(session.tenant()).full_page()).await,
        DomainCommand::Route { name, sites } => super::site::deployments::route(session, &name, sites).await,
        DomainCommand::Remove { name } => {
            session.confirm(&format!("Release domain {name}"))?;
            session.write_no_response(ops::ReleaseDomain::at(session.tenant(), &name)).await?;
            session.report_done(&format!("domain {name} released"))
        }
    }
}
