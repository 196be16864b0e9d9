//! Deletes the VPN clients of removed members. Below feature level 6, those that were created over TCP remained.

use fabric::model::Name;

use super::{State, UpgradeImpact};
use crate::audit_text::ClientSubject;
use crate::state::{PolicyRecord, retain};

/// The tenant and name of the member that has created a VPN client. `None` for other creators and other policies.
fn owning_member(record: &PolicyRecord) -> Option<(Name, Name)> {
    let credential = ClientSubject::credential(&record.client()?.owner);
    let (tenant, member) = credential.strip_prefix("member ")?.split_once('/')?;
    Some((tenant.parse().ok()?, member.parse().ok()?))
}

pub(super) fn impacts(state: &State) -> Vec<UpgradeImpact> {
    let impact = |record: &PolicyRecord| {
        let owner = owning_member(record).filter(|owner| !state.members.contains_key(owner))?;
        let (member_tenant, member) = owner;
        let tenant = record.key.tenant.as_ref()?;
        Some(UpgradeImpact {
            resource: format!("vpn client {tenant}/{}", record.key.name),
            change: format!("is deleted, because its owner {member} is no longer a member"),
            hint: format!(
                "create another client for its user, or run smartnode --tenant {member_tenant} member add {member} \
                 --role viewer"
            ),
        })
    };
    state.policies.values().filter_map(|record| impact(record)).collect()
}

pub(super) fn convert(state: &mut State) {
    let members = &state.members;
    retain(&mut state.policies, |_, record| owning_member(record).is_none_or(|owner| members.contains_key(&owner)));
}
