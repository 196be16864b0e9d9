//! The copies of a restored volume. They have its former data, so the volume cannot fail over until they sync again.

use smartnode_api_types::ops;
use smartnode_api_types::types::Volume;

use crate::output;
use crate::session::Session;
use crate::waiting::{Poller, copies_complete};

/// With `--wait`, waits for the copies until `--timeout`. Warns if they have not synced, since the restore
/// itself has succeeded and must not be repeated.
pub(super) async fn wait_or_warn(session: &mut Session, mut volume: Volume) -> Volume {
    let poller = Poller::new(session);
    while let Some(state) = copies_complete(&volume).ok().flatten().filter(|_| !session.global.dry_run) {
        if !session.should_wait() || poller.pause_for_volume(&state, &volume).await.is_err() {
            drop(poller);
            output::print_diagnostic(&format!(
                "warning: the restored data is not synced yet, and a failover needs a complete copy; {state}"
            ));
            break;
        }
        if let Some(current) = fetch(session, &volume.tenant, &volume.name).await {
            volume = current;
        }
    }
    volume
}

/// Like [`wait_or_warn`], by name. Does nothing if the caller cannot read the volume.
pub(crate) async fn wait_or_warn_by_name(session: &mut Session, tenant: &str, name: &str) {
    if let Some(volume) = fetch(session, tenant, name).await {
        wait_or_warn(session, volume).await;
    }
}

async fn fetch(session: &mut Session, tenant: &str, name: &str) -> Option<Volume> {
    session.client.call(ops::GetVolume::at(tenant, name)).await.ok().map(|response| response.item)
}
