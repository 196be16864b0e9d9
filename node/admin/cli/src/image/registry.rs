//! `image registry`: enables the cluster's own OCI registry.

use clap::Subcommand;
use smartnode_api_types::ops;
use smartnode_api_types::types::EnableRegistry;
use smartnode_settings::error::Result;

use crate::output;
use crate::session::Session;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum RegistryCommand {
    /// Serve an OCI registry through the ingress
    ///
    /// Clients push to ADDRESS/TENANT/NAME:TAG, with an API token as the password.
    Enable {
        /// Domain that points to an ingress, with the HTTPS port unless it is 443
        address: String,
    },
    /// Stop serving the registry, and keep its images
    Disable,
    /// Show the registry's address
    Status,
}

pub(super) async fn run(session: &mut Session, command: RegistryCommand) -> Result<()> {
    match command {
        RegistryCommand::Enable { address } => {
            let registry = session.write(ops::EnableRegistry::at().body(&EnableRegistry { address })).await?;
            session.report_done(&format!("registry enabled at {}", registry.address.unwrap_or_default()))
        }
        RegistryCommand::Disable => {
            session.write_no_response(ops::DisableRegistry::at()).await?;
            session.report_done("registry disabled")
        }
        RegistryCommand::Status => {
            let registry = session.client.call(ops::GetRegistry::at()).await?;
            let address = registry.item.address.as_deref();
            output::print_object(session.global.output, &registry, address.unwrap_or_default(), || match address {
                Some(address) => format!("enabled; push to {address}/{}/NAME:TAG\n", session.tenant()),
                None => "disabled\n".to_owned(),
            })
        }
    }
}
