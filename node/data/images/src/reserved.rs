//! Protects the image of git followers, which run with a member's rights and read their source's credential.

use fabric::model::{AccessRole, Name};
use smartnode_api_types::backend::{Caller, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::GIT_IMAGE;

/// Fails if the caller would gain rights by writing the image `name`. A follower builds whatever a commit names.
pub fn check_may_write(caller: &Caller, name: &Name) -> Result<()> {
    if name.as_str() == GIT_IMAGE && (caller.role == AccessRole::Deployer || caller.git_source().is_some()) {
        let message = format!("{} cannot change image {GIT_IMAGE}, which git sources run", caller.subject);
        return Err(Failure::denied(message).hint("choose another image name, or use a member's token"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::backend::Rights;

    use super::*;

    #[test]
    fn deployers_and_followers_cannot_change_the_followers_image() {
        let tenant = "acme".parse::<Name>().unwrap();
        let member = Caller::new("member acme/anna", Rights::Tenant(tenant.clone()));
        let deployer = Caller { role: AccessRole::Deployer, ..member.clone() };
        let allowed = |name: &str| {
            [&member, &deployer, &Caller::follower(&tenant, "shop")]
                .map(|caller| check_may_write(caller, &name.parse().unwrap()).is_ok())
        };
        assert_eq!((allowed(GIT_IMAGE), allowed("web")), ([true, false, false], [true; 3]));
    }
}
