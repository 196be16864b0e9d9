//! Pushes to the git repository that both sites follow, and to a site's registry.

use super::inventory::text;
use super::step::NO_TENANT;
use super::world::World;
use crate::CommandOutput;
use crate::git::web_project;

/// Pushes a compose project that has `version` in its environment.
pub(super) fn commit(world: &World, version: &str) {
    let mut project = web_project(version);
    project["services"]["web"]["image"] = "base".into();
    project["services"]["web"]["pull_policy"] = "never".into();
    world.lab().repository.write("compose.yaml", project);
    world.lab().repository.push("main", version);
}

pub(super) fn pushed_reference(tenant: &str, tag: &str) -> String {
    format!("registry.test/{tenant}/pushed:{tag}")
}

/// Pushes the archive `TAG.tar` to a host's own ingress, which needs no certificate on the loopback address.
pub(super) fn push(world: &World, at: usize, tenant: &str, tag: &str) -> CommandOutput {
    let created = world.cli_on(at, NO_TENANT, &format!("token create --api --tenant {tenant} --role deployer -o json"));
    if created.code != 0 {
        return created;
    }
    let (token, reference) = (created.json(), pushed_reference(tenant, tag));
    let script = format!(
        "cd {} && echo 127.0.0.1 registry.test >hosts && exec unshare --mount sh -ec 'mount --bind hosts /etc/hosts
        NO_PROXY=registry.test exec skopeo --command-timeout 30s --insecure-policy copy --dest-tls-verify=false \
        --dest-creds ci:{} oci-archive:{tag}.tar docker://{reference}'",
        world.directory.display(),
        text(&token["token"])
    );
    world.hosts.shell(at, &script)
}
