//! The tests, in the order that needs the fewest restarts of a host.

mod apparmor;
mod basics;
mod doctor;
mod file_systems;
mod firewalls;
mod ipv6;
mod kvm;
mod mixed;
mod reloads;
mod requirements;
mod sync_volumes;
mod throttle;
mod upgrades;
mod voters;

use crate::cluster::Cluster;
use crate::host::{Host, VOTERS};

pub(crate) const ALL_HOSTS: &[&str] = &["debian12", "debian13", "arm64"];
const X86_HOSTS: &[&str] = &["debian12", "debian13"];
/// Clusters of three hosts. Their tests take up to hours, so they run only if `HOSTS` names them.
pub(crate) const CLUSTERS: &[&str] = &["cluster12", "cluster13", VOTERS];
/// Two voters and a witness, with Linux 6.1 and 6.12.
const SYNC_CLUSTERS: &[&str] = &["cluster12", "cluster13"];

pub(crate) struct Check<T> {
    pub(crate) name: &'static str,
    pub(crate) hosts: &'static [&'static str],
    pub(crate) run: fn(&T),
}

macro_rules! check {
    ($hosts:expr, $function:path) => {
        Check { name: stringify!($function), hosts: $hosts, run: $function }
    };
}

pub(crate) const CHECKS: &[Check<Host>] = &[
    check!(ALL_HOSTS, basics::container),
    check!(ALL_HOSTS, basics::port_ingress_and_egress),
    check!(X86_HOSTS, requirements::missing_packages_are_named),
    check!(X86_HOSTS, firewalls::final_reject),
    check!(X86_HOSTS, firewalls::final_drop),
    check!(X86_HOSTS, firewalls::nftables_restart),
    check!(X86_HOSTS, reloads::open_connections),
    check!(X86_HOSTS, firewalls::ufw),
    check!(X86_HOSTS, doctor::probe_finds_closed_ports),
    check!(X86_HOSTS, apparmor::host_profiles_do_not_attach_to_machines),
    check!(&["arm64"], mixed::machine_moves_between_architectures),
    check!(ALL_HOSTS, basics::app),
    check!(ALL_HOSTS, basics::reboot),
    check!(ALL_HOSTS, basics::purge),
    check!(X86_HOSTS, ipv6::without_ipv4),
    check!(&["debian12"], upgrades::node_add),
    check!(&["debian12"], upgrades::hold_and_downgrade),
    check!(X86_HOSTS, file_systems::xfs),
    check!(X86_HOSTS, file_systems::btrfs),
    check!(X86_HOSTS, file_systems::ext4),
    check!(X86_HOSTS, kvm::boot),
    check!(X86_HOSTS, kvm::live_move),
    check!(X86_HOSTS, kvm::pause_without_quorum),
    check!(X86_HOSTS, kvm::cold_move),
    check!(X86_HOSTS, kvm::cold_drain),
    check!(X86_HOSTS, kvm::failover),
    check!(X86_HOSTS, kvm::linux_guest),
    check!(X86_HOSTS, throttle::copy_stays_within_the_maximum_loss),
    check!(ALL_HOSTS, basics::volume_copy),
];

pub(crate) const CLUSTER_CHECKS: &[Check<Cluster>] = &[
    check!(&["cluster12"], sync_volumes::server_crash),
    check!(SYNC_CLUSTERS, sync_volumes::strict_power_off),
    check!(SYNC_CLUSTERS, sync_volumes::power_cuts),
    check!(SYNC_CLUSTERS, sync_volumes::fio_under_memory_pressure),
    check!(&[VOTERS], voters::reboot),
    check!(&[VOTERS], voters::power_off),
    check!(&[VOTERS], voters::power_cut),
    check!(&[VOTERS], voters::cloned_host),
    check!(&[VOTERS], voters::address_change),
    check!(&[VOTERS], voters::unit_without_the_package),
    check!(&[VOTERS], voters::cpu_guarantee),
    check!(&[VOTERS], voters::systemd_in_a_machine),
    check!(&[VOTERS], voters::tenant_isolation),
    check!(&[VOTERS], voters::docker_and_firewalld),
    // Last, since it leaves its machines running.
    check!(&[VOTERS], voters::chaos_run),
];
