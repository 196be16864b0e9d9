//! The temporary tenant that owns all resources of a probe.
//!
//! The probe deletes the tenant itself, also after Ctrl-C. If it is killed, a guard process does. If the host loses
//! power, a later probe does.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use fabric::{Digest, KernelEntropy, random_bytes};
use serde_json::json;
use smartnode_api_types::ops;
use smartnode_api_types::types::Tenant;
use smartnode_settings::error::Result;
use tokio::process::{Child, Command};

use super::task::LIFETIME;
use crate::flags::Global;
use crate::lists::list_all;
use crate::session::Session;

const PREFIX: &str = "doctor-probe-";
const SUFFIX_DIGITS: usize = 12;
/// Makes `doctor --probe` the guard of the named tenant.
const GUARD_VARIABLE: &str = "_SMARTNODE_PROBE_GUARD";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const GUARD_ATTEMPTS: u32 = 30;
const GUARD_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn new_name() -> String {
    format!("{PREFIX}{}", &Digest(random_bytes(&KernelEntropy)).to_string()[..SUFFIX_DIGITS])
}

fn is_probe_name(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|it| it.len() == SUFFIX_DIGITS && it.bytes().all(|c| c.is_ascii_hexdigit()))
}

/// Only operators create top-level tenants, so no other user's tenant can match.
pub(crate) fn is_abandoned(tenant: &Tenant, now_ms: u64) -> bool {
    let age = Duration::from_millis(now_ms.saturating_sub(tenant.created_ms));
    is_probe_name(&tenant.name) && tenant.parent.is_none() && age > LIFETIME
}

pub(super) async fn create(session: &mut Session, name: &str) -> Result<()> {
    // Unrestricted, because the server of the egress test may have a private address.
    let body = json!({ "name": name, "guarded": false });
    session.write_no_response(ops::CreateTenant::at().partial_body(&body)).await
}

/// The node continues the deletion if this process exits.
pub(super) async fn delete(session: &mut Session, name: &str) -> Result<()> {
    // An interrupted request may still occupy the connection.
    session.client = session.client.duplicate();
    let has_volume = !session.client.call(ops::ListVolumes::at(name).linearizable()).await?.items.is_empty();
    let operation = session.write(ops::PurgeTenant::at(name)).await?;
    session.follow_operation(operation).await?;
    if has_volume { delete_retained_volume(session, name).await } else { Ok(()) }
}

/// A node retains a deleted volume for a week. The data appears shortly after the deletion, or never if the volume was
/// not formatted.
async fn delete_retained_volume(session: &mut Session, tenant: &str) -> Result<()> {
    let started = tokio::time::Instant::now();
    while started.elapsed() < session.global.timeout / 4 {
        let retained = list_all(session, ops::ListRetainedVolumes::at().full_page()).await?.items;
        if let Some(volume) = retained.iter().find(|volume| volume.tenant.as_deref() == Some(tenant)) {
            return session.write_no_response(ops::DeleteRetainedVolume::at(&volume.id)).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Starts a process that deletes the tenant when its standard input closes. It gets this command's arguments, and thus
/// its connection settings.
pub(super) fn spawn_guard(name: &str) -> io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).env(GUARD_VARIABLE, name).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// The tenant to delete, if this process is a guard.
pub(super) fn guarded_name() -> Option<String> {
    std::env::var(GUARD_VARIABLE).ok().filter(|name| is_probe_name(name))
}

pub(super) async fn guard(global: &Global, name: &str) -> Result<()> {
    io::copy(&mut io::stdin(), &mut io::sink())?;
    let mut session = Session::new(global.clone())?;
    // Retry even if the tenant is not found, since its creation may still be in progress.
    for _ in 1..GUARD_ATTEMPTS {
        if delete(&mut session, name).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(GUARD_INTERVAL).await;
    }
    delete(&mut session, name).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_top_level_tenants_with_a_generated_name_are_abandoned() {
        let check = |name: &str, parent: Option<&str>, minutes: u64| {
            let fields = json!({ "name": name, "parent": parent, "quota": {}, "created_ms": 0, "revision": 0 });
            is_abandoned(&serde_json::from_value(fields).unwrap(), minutes * 60_000)
        };
        assert!(check(&new_name(), None, 61));
        assert!(!check(&new_name(), None, 59));
        assert!(!check(&new_name(), Some("acme"), 61));
        assert!(!check("doctor-probe-1", None, 61) && !check("doctor-probe-appointments", None, 61));
    }
}
