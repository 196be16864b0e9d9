//! `image mirror`: manages the cluster's registry mirrors.

use clap::Subcommand;
use smartnode_api_types::ops;
use smartnode_api_types::types::{RegistryMirror, SetRegistryMirror};
use smartnode_settings::error::Result;

use crate::lists::print_all;
use crate::output::Row;
use crate::session::Session;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum MirrorCommand {
    /// Pull a registry's images from a mirror
    ///
    /// Applies to the pulls and update checks of all tenants. The registry's credentials are never sent to the mirror.
    Set {
        /// Registry host, such as docker.io
        registry: String,
        /// Mirror host, with an optional port and path prefix; add http:// if it has no TLS
        url: String,
        /// Fail instead of contacting the registry if the mirror fails
        #[arg(long)]
        no_fallback: bool,
        /// Contact the registry if the mirror fails; the default for a new mirror
        #[arg(long, conflicts_with = "no_fallback")]
        fallback: bool,
    },
    /// List registry mirrors
    #[command(visible_alias = "ls")]
    List,
    /// Stop using a registry's mirror
    #[command(visible_alias = "rm")]
    Delete {
        /// Registry host, such as docker.io
        registry: String,
    },
}

impl Row for RegistryMirror {
    const COLUMNS: &'static [&'static str] = &["registry", "mirror", "fallback"];
    fn cells(&self, _: u64) -> Vec<String> {
        vec![self.registry.clone(), self.url.clone(), if self.fallback { "yes" } else { "no" }.to_owned()]
    }
}

pub(super) async fn run(session: &mut Session, command: MirrorCommand) -> Result<()> {
    match command {
        MirrorCommand::Set { registry, url, no_fallback, fallback } => {
            let request = SetRegistryMirror { url, fallback: (fallback || no_fallback).then_some(fallback) };
            let mirror = session.write(ops::SetRegistryMirror::at(&registry).body(&request)).await?;
            session.report_done(&format!("mirror of {} set to {}", mirror.registry, mirror.url))
        }
        MirrorCommand::List => print_all(session, ops::ListRegistryMirrors::at().full_page()).await,
        MirrorCommand::Delete { registry } => {
            session.write_no_response(ops::DeleteRegistryMirror::at(&registry)).await?;
            session.report_done(&format!("mirror of {registry} deleted"))
        }
    }
}
