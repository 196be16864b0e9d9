//! The cluster port's IP version and advertised address, before the node starts.

use std::net::{Ipv6Addr, SocketAddr};

use fabric::{Disk, Seams, Udp};
use smartnode_cluster::known_peers;
use smartnode_settings::cluster_file::{ClusterFile, HostRecord};
use smartnode_settings::config::NodeOptions;
use smartnode_settings::error::{CliError, Exit};

/// Switches the default listener to `[::]` if the cluster uses IPv6. The choice becomes a saved option.
pub(super) fn select_ip_version(seams: &Seams, file: &ClusterFile, options: &mut NodeOptions) {
    let pinned = options.advertise.or_else(|| HostRecord::load(&*seams.disk)?.advertise);
    let own = pinned.or_else(|| file.advertise.parse().ok());
    let peers = known_peers(file).into_iter().map(|(_, address)| address);
    let needs_ipv6 = own.into_iter().chain(preferred_peer(&*seams.udp, peers)).any(|address| address.is_ipv6());
    if needs_ipv6 && options.saved.listen.is_none() {
        options.listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
        options.saved.listen = Some(options.listen);
    }
}

/// The first peer that this host has a route to. IPv4 is preferred, because nodes listen only there by default.
pub(super) fn preferred_peer(udp: &dyn Udp, peers: impl Iterator<Item = SocketAddr>) -> Option<SocketAddr> {
    peers.filter(|peer| udp.source_address(*peer).is_some()).min_by_key(SocketAddr::is_ipv6)
}

pub(super) fn mismatch_warning(options: &NodeOptions) -> Option<String> {
    let listen = options.saved.listen.filter(SocketAddr::is_ipv4)?;
    let advertise = options.advertise.filter(SocketAddr::is_ipv6)?;
    Some(format!(
        "peers cannot reach {advertise} while this node listens on {listen}; use --listen [::]:{}",
        listen.port()
    ))
}

/// Saves `--advertise`, which a daemon otherwise does while it starts.
pub(super) fn pin_address(disk: &dyn Disk, options: &NodeOptions) -> Result<(), CliError> {
    if options.advertise.is_none() {
        return Ok(());
    }
    // The location stays as it is, so that the daemon still detects a copied data directory.
    let location = HostRecord::load(disk).map(|record| record.location).unwrap_or_default();
    let saved = HostRecord { location, advertise: options.advertise }.save(disk);
    saved.map_err(|error| CliError::from_error(Exit::Failed, &error))
}
