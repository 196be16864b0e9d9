//! Executes a step. Most are plain CLI commands; the others also start or kill daemons, or inject faults.
#![expect(clippy::disallowed_methods, reason = "writes a token file")]

use std::time::Duration;

use fabric::testing::deadline;

use super::delivery;
use super::faults::{ActiveFault, FAULTS, Fault};
use super::hosts::HostFault;
use super::inventory::{array, text};
use super::step::{NO_TENANT, Step, host_index};
use super::world::{World, retry};
use crate::sites::{AMS, FRA};
use crate::tenants::words;
use crate::{CommandOutput, poll};

/// The largest number of nodes at a site.
pub const NODES_MAX: usize = 5;

fn done() -> CommandOutput {
    CommandOutput { code: 0, stdout: String::new(), stderr: String::new() }
}

/// Runs a step on host `at`. Returns `None` if it does not apply to the current hosts.
pub(super) fn execute(world: &mut World, at: usize, step: &Step) -> Option<CommandOutput> {
    let site = world.sites[&at];
    let is_last_voter = |at| !world.members_of(site).iter().any(|other| *other != at && world.is_voter(*other));
    match words(&step.command)[..] {
        ["wait", seconds] => poll::holds_for("time passes", Duration::from_secs(seconds.parse().ok()?), || true),
        ["commit", version] => delivery::commit(world, version),
        ["push", tag] => return Some(delivery::push(world, at, &step.tenant, tag)),
        ["defaults-only"] => world.uses_defaults = true,
        ["start-clients"] => world.clients.start(&world.hosts),
        ["heal"] => heal(world),
        ["heal", node] => {
            let at = world.locate(node)?;
            heal_host(world, at);
        }
        ["sink-outage"] => world.monitor.received().is_sink_down = true,
        ["fault", "site-link"] => cut_sites(world),
        ["fault", name, node] => {
            let (_, kind) = FAULTS.into_iter().find(|(it, _)| *it == name).expect("a known fault");
            let at = world.locate(node).filter(|at| !world.faults.contains_key(at))?;
            world.faults.insert(at, ActiveFault::inject(&world.hosts, kind, at));
        }
        ["lose", "site"] if world.has_faults() => return None,
        ["lose", "site"] => {
            for at in world.members_of(site) {
                world.faults.insert(at, ActiveFault::inject(&world.hosts, Fault::Host(HostFault::PowerCut), at));
            }
        }
        // The predictions oracle waits for the failovers.
        ["lose", node] => {
            return execute(world, at, &Step::new(&step.place, NO_TENANT, &format!("fault power-cut {node}")));
        }
        ["join", host, role] => return join(world, site, host, role),
        ["recover"] => return recover(world, at),
        ["restore", host] => return restore(world, site, host),
        ["start"] => heal_host(world, at),
        // Removing the last voter destroys the site by design.
        ["leave", ..] if is_last_voter(at) => return None,
        ["node", "remove", node, ..] if is_last_voter(host_index(node)?) => return None,
        // This would only wait for its timeout.
        ["node", "drain", ..] if world.members_of(site).len() == 1 => return None,
        ["stop", ..] if world.faults.contains_key(&at) => return None,

        _ => return Some(run_command(world, at, step)),
    }
    Some(done())
}

fn run_command(world: &mut World, at: usize, step: &Step) -> CommandOutput {
    let output = world.cli_on(at, &step.tenant, &step.command);
    match words(&step.command)[..] {
        _ if output.code != 0 => {}
        ["stop", ..] => _ = world.faults.insert(at, ActiveFault::existing(HostFault::Upgrade)),
        ["leave", ..] => {
            world.cluster().wait_exit(at);
            world.retire(at);
        }
        ["node", "remove", node, ..] => world.locate(node).into_iter().for_each(|at| world.retire(at)),
        ["site", "invite", ..] => std::fs::write(world.directory.join("site.token"), &output.stdout).expect("a file"),
        _ => {}
    }
    output
}

fn cut_sites(world: &mut World) {
    world.are_sites_cut = true;
    for one in world.members_of(FRA) {
        for (from, to) in world.members_of(AMS).into_iter().flat_map(|other| [(one, other), (other, one)]) {
            world.cluster().lab.drop_packets(from, to).expect("nft");
        }
    }
}

fn heal_host(world: &mut World, at: usize) {
    let Some(fault) = world.faults.remove(&at) else { return };
    fault.heal(&*world.hosts, at);
    // The convergence oracle reports a daemon that does not come back.
    let has_exited = || world.hosts.has_exited(at);
    let _ = retry(deadline(), || (has_exited() || world.get_on(at, "/v1/status").is_some()).then_some(()).ok_or(()));
}

/// Ends all host and network faults.
pub(super) fn heal(world: &mut World) {
    if std::mem::take(&mut world.are_sites_cut) {
        world.cluster().heal();
    }
    world.members.clone().into_iter().for_each(|at| heal_host(world, at));
}

/// Assigns an unused host to a site.
fn claim_host(world: &mut World, site: usize, name: &str) -> Option<usize> {
    let at = host_index(name).filter(|at| !world.sites.contains_key(at))?;
    (world.hosts.count()..=at).for_each(|_| world.lab().namespaces.add_host());
    world.sites.insert(at, site);
    Some(at)
}

fn join(world: &mut World, site: usize, host: &str, role: &str) -> Option<CommandOutput> {
    if world.has_faults() || world.members_of(site).len() >= NODES_MAX {
        return None;
    }
    let created = world.cli(site, NO_TENANT, &format!("token create --role {role} -o json"));
    if created.code != 0 {
        return Some(created);
    }
    let (at, peer) = (claim_host(world, site, host)?, world.hosts.address(world.entry(site)).to_string());
    let created = created.json();
    world.cluster().lab.start_daemon(at, &["join", &peer, "--token", text(&created["token"])]).expect("a daemon");
    world.cluster().wait_ready(at);
    world.members.push(at);
    Some(done())
}

/// Powers off the site's other hosts and recovers on this one. If that is refused, they start again.
fn recover(world: &mut World, at: usize) -> Option<CommandOutput> {
    let others: Vec<usize> = world.members_of(world.sites[&at]).into_iter().filter(|other| *other != at).collect();
    if others.is_empty() || world.has_faults() || !world.is_voter(at) {
        return None;
    }
    // Ledger entries that only the dead nodes have are lost by design.
    world.get_on(at, "/v1/tenants?consistency=linearizable")?;
    others.iter().for_each(|other| world.hosts.inject(HostFault::PowerCut, *other));
    let dead: Vec<String> = others.iter().map(|other| format!("--dead n{}", other + 1)).collect();
    let line = format!("recover --quorum-lost {}", dead.join(" "));
    let result = retry(Duration::from_secs(15), || {
        let output = world.cli_on(at, NO_TENANT, &line);
        if output.code == 0 { Ok(output) } else { Err(output) }
    });
    for other in others {
        if result.is_ok() {
            world.retire(other);
        } else {
            world.faults.insert(other, ActiveFault::existing(HostFault::PowerCut));
        }
    }
    heal(world);
    // Not a refusal, since the hosts did lose power.
    Some(result.unwrap_or_else(|output| CommandOutput { code: 1, ..output }))
}

/// Backs a site up, powers off all its hosts, and restores it on a new one.
fn restore(world: &mut World, site: usize, host: &str) -> Option<CommandOutput> {
    if world.has_faults() || world.cli(site, NO_TENANT, "backup --to @repository --images").code != 0 {
        return None;
    }
    // After an earlier restore, the repository has several lineages.
    let lineages = world.get(site, "/v1/backup/lineage").unwrap_or_default();
    let lineage = array(&lineages["lineages"]).last().map(|it| format!(" --lineage {}", text(it))).unwrap_or_default();
    let at = claim_host(world, site, host)?;
    world.members_of(site).into_iter().for_each(|old| world.retire(old));
    world.members.push(at);
    let address = world.hosts.address(at);
    let line = format!("restore --from @repository --name {host} --advertise {address}:7420{lineage}");
    let output = world.cli_on(at, NO_TENANT, &line).ok();
    world.cluster().start_and_wait(at);
    Some(output)
}
