//! Shows read-only folders by the names of their images instead of digests.

use smartnode_api_types::ops;
use smartnode_api_types::types::Image;

use crate::flags::Output;
use crate::lists::list_all;
use crate::session::Session;

fn name_mount(mount: &str, digest: &str, name: &str) -> Option<String> {
    let (source, rest) = mount.split_once(':')?;
    (source == digest).then(|| format!("{name}:{rest}"))
}

/// Changes only table output, since scripts may send the other formats back as a spec. A digest stays if the images
/// cannot be listed.
pub(crate) async fn apply(session: &mut Session, folders: &mut [String]) {
    if folders.is_empty() || session.global.output != Output::Table {
        return;
    }
    let call = ops::ListImages::at(session.tenant()).full_page();
    let Ok(images) = list_all::<Image>(session, call).await else { return };
    for mount in folders {
        if let Some(named) = images.items.iter().find_map(|it| name_mount(mount.as_str(), &it.digest, &it.name)) {
            *mount = named;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_matching_digest_is_replaced() {
        assert_eq!(name_mount("0a:/site:ro", "0a", "site").as_deref(), Some("site:/site:ro"));
        assert_eq!(name_mount("0a:/site:ro", "0b", "site"), None);
    }
}
