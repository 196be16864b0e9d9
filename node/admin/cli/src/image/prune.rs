//! `image prune`.

use std::time::Duration;

use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{PruneImages, PrunedImages};
use smartnode_settings::error::Result;

use crate::output;
use crate::session::Session;

pub(super) async fn run(session: &mut Session, all: bool, min_age: Option<Duration>) -> Result<()> {
    let min_age_ms = min_age.map(|age| age.as_millis() as u64);
    let request = PruneImages { all, min_age_ms };
    let mut pruned = session.client.call(ops::PruneImages::at(session.tenant()).dry_run(true).body(&request)).await?;
    if !session.global.dry_run && !pruned.images.is_empty() {
        let (tenant, names) = (session.global.tenant(), pruned.images.join(", "));
        let warning = if all { " (imported and built images cannot be pulled again)" } else { "" };
        session.confirm(&format!("Delete {names} from tenant {tenant}{warning}"))?;
        pruned = PrunedImages { more: true, ..PrunedImages::default() };
        while pruned.more {
            let batch = session.client.call(ops::PruneImages::at(session.tenant()).body(&request)).await?;
            pruned.images.extend(batch.images);
            pruned.recent = batch.recent;
            (pruned.freed_bytes, pruned.more) = (pruned.freed_bytes + batch.freed_bytes, batch.more);
        }
    }
    let names = &pruned.images;
    output::print_names(session.global.output, &pruned, names)?;
    let (count, size) = (human::count(names.len(), "unused image"), human::bytes(pruned.freed_bytes));
    session.info(&match (names.is_empty(), session.global.dry_run) {
        (true, _) if pruned.recent > 0 => "no images to delete".to_owned(),
        (true, _) if all => "no unused images".to_owned(),
        (true, _) => "no unused pulled images; --all includes imported and built ones".to_owned(),
        (false, true) => format!("{count} would be deleted, freeing {size}"),
        (false, false) => format!("deleted {count}, freeing {size}"),
    });
    if pruned.recent > 0 {
        let count = human::count(pruned.recent as usize, "recent image");
        session.info(&format!("kept {count} that may be about to be deployed; --min-age 0s includes recent images"));
    }
    Ok(())
}
