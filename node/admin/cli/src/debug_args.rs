//! The arguments of `debug`. The client parses them too, also where the command itself does not compile.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum DebugCommand {
    /// Write a diagnostics archive
    ///
    /// The archive contains doctor's findings, the cluster state, events and the daemon's log. It contains no secrets.
    Bundle {
        /// File to create [default: smartnode-debug-TIME.tar.gz]
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}
