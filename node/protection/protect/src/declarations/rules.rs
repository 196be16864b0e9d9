//! Applies a change to a declaration or default, and converts rules to their API form.

use std::ops::RangeInclusive;

use fabric::Code;
use fabric::model::VOLUME_COPIES_MAX;
use raft_store::policies::protection::{DrillRule, Protection, StandbyRule, stronger_mode};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{ProtectionRuleKind, ProtectionRules, RULE_OFF, UpdateProtection, parse_name};

const STANDBY_INTERVAL_DEFAULT_MS: u64 = 10_000;
const STANDBY_INTERVAL_RANGE_MS: RangeInclusive<u64> = 1_000..=86_400_000;
const DRILL_INTERVAL_RANGE_MS: RangeInclusive<u64> = 60_000..=31_622_400_000;
const DRILL_COMMAND_WORDS_MAX: usize = 64;
const DRILL_COMMAND_BYTES_MAX: usize = 2_048;

/// The rules after a change. `inherited` are those that apply where `own` sets none.
pub(super) fn apply(mut own: Protection, inherited: &Protection, update: &UpdateProtection) -> Result<Protection> {
    for kind in &update.inherit {
        match kind {
            ProtectionRuleKind::Copies => own.copies = None,
            ProtectionRuleKind::Replication => own.replication = None,
            ProtectionRuleKind::Backup => (own.backup, own.no_backup) = (None, false),
            ProtectionRuleKind::Standby => (own.standby, own.no_standby) = (None, false),
            ProtectionRuleKind::Drill => (own.drill, own.no_drill) = (None, false),
        }
    }
    if let Some(copies) = update.copies.filter(|copies| *copies > VOLUME_COPIES_MAX) {
        return Err(Failure::invalid("copies", copies, format!("0 to {VOLUME_COPIES_MAX}")));
    }
    own.copies = update.copies.or(own.copies);
    apply_replication(&mut own, inherited, update)?;
    match update.backup.as_deref() {
        None => {}
        Some(RULE_OFF) => (own.backup, own.no_backup) = (None, true),
        Some(target) => (own.backup, own.no_backup) = (Some(parse_name("backup", target)?), false),
    }
    let current = own.clone().inheriting(inherited);
    apply_standby(&mut own, current.standby, update)?;
    apply_drill(&mut own, current.drill, update)?;
    if own.drill.is_some() && own.clone().inheriting(inherited).standby.is_none() {
        if has_drill_setting(update) || update.drill_every_ms.is_some() {
            return Err(Failure::new(Code::Invalid, "a scheduled drill needs a standby")
                .hint("add --standby-site SITE; to try a backup, run: smartnode protect drill UNIT --source backup"));
        }
        own.drill = None;
    }
    Ok(own)
}

fn apply_replication(own: &mut Protection, inherited: &Protection, update: &UpdateProtection) -> Result<()> {
    own.replication = update.replication.map(Into::into).or(own.replication);
    // A default that has lost its copies must not block changes of other rules.
    let is_changed =
        update.replication.is_some() || update.copies.is_some() || update.inherit.contains(&ProtectionRuleKind::Copies);
    if is_changed && own.is_synchronous() && own.copies.or(inherited.copies).unwrap_or(0) == 0 {
        return Err(Failure::new(Code::Invalid, "synchronous replication needs at least one copy")
            .hint("use --copies 1, or --replication async"));
    }
    Ok(())
}

fn apply_standby(own: &mut Protection, current: Option<StandbyRule>, update: &UpdateProtection) -> Result<()> {
    let has_setting = update.standby_every_ms.is_some() || update.wait_for_peer.is_some();
    let site = match (update.standby_site.as_deref(), &current) {
        (None, _) if !has_setting => return Ok(()),
        (Some(RULE_OFF), _) if !has_setting => {
            (own.standby, own.no_standby) = (None, true);
            return Ok(());
        }
        (Some(RULE_OFF), _) | (None, None) => {
            return Err(Failure::new(Code::Invalid, "a sync interval or waiting for the peer needs a standby")
                .hint("add --standby-site SITE"));
        }
        (Some(site), _) => parse_name("standby_site", site)?,
        (None, Some(current)) => current.site.clone(),
    };
    let every_ms = update.standby_every_ms.or(current.as_ref().map(|it| it.every_ms));
    let every_ms = every_ms.unwrap_or(STANDBY_INTERVAL_DEFAULT_MS);
    if !STANDBY_INTERVAL_RANGE_MS.contains(&every_ms) {
        return Err(Failure::invalid("standby_every_ms", every_ms, "one second to one day"));
    }
    let wait_for_peer = update.wait_for_peer.unwrap_or(current.is_some_and(|it| it.wait_for_peer));
    (own.standby, own.no_standby) = (Some(StandbyRule { site, every_ms, wait_for_peer }), false);
    Ok(())
}

fn has_drill_setting(update: &UpdateProtection) -> bool {
    update.drill_command.is_some() || update.drill_service.is_some()
}

fn apply_drill(own: &mut Protection, current: Option<DrillRule>, update: &UpdateProtection) -> Result<()> {
    let every_ms = match (update.drill_every_ms, &current) {
        (None, _) if !has_drill_setting(update) => return Ok(()),
        (Some(0), _) if !has_drill_setting(update) => {
            (own.drill, own.no_drill) = (None, true);
            return Ok(());
        }
        (Some(0), _) | (None, None) => {
            return Err(Failure::new(Code::Invalid, "a drill's command or service needs a schedule")
                .hint("add --drill-every DURATION"));
        }
        (Some(every_ms), _) => every_ms,
        (None, Some(current)) => current.every_ms,
    };
    if !DRILL_INTERVAL_RANGE_MS.contains(&every_ms) {
        return Err(Failure::invalid("drill_every_ms", every_ms, "one minute to 366 days"));
    }
    let current = current.unwrap_or_default();
    let command = update.drill_command.clone().unwrap_or(current.command);
    let bytes: usize = command.iter().map(String::len).sum();
    if command.len() > DRILL_COMMAND_WORDS_MAX || bytes > DRILL_COMMAND_BYTES_MAX || command.concat().contains('\0') {
        let rule =
            format!("at most {DRILL_COMMAND_WORDS_MAX} arguments and {DRILL_COMMAND_BYTES_MAX} bytes, without NUL");
        return Err(Failure::invalid("drill_command", format!("{bytes} bytes"), rule));
    }
    let service = match update.drill_service.as_deref() {
        None => current.service,
        Some("") => None,
        Some(service) => Some(parse_name("drill_service", service)?.to_string()),
    };
    (own.drill, own.no_drill) = (Some(DrillRule { every_ms, command, service }), false);
    Ok(())
}

pub(super) fn view(protection: &Protection) -> ProtectionRules {
    let Protection { copies, replication, backup, standby, drill, no_backup, no_standby, no_drill } = protection;
    let off = |is_off: bool| is_off.then(|| RULE_OFF.to_owned());
    ProtectionRules {
        copies: *copies,
        replication: replication.map(Into::into),
        backup: backup.as_ref().map(ToString::to_string).or(off(*no_backup)),
        standby_site: standby.as_ref().map(|it| it.site.to_string()).or(off(*no_standby)),
        standby_every_ms: standby.as_ref().map(|it| it.every_ms),
        wait_for_peer: standby.as_ref().map(|it| it.wait_for_peer),
        drill_every_ms: drill.as_ref().map(|it| it.every_ms).or(no_drill.then_some(0)),
        drill_command: drill.as_ref().map(|it| it.command.clone()).filter(|command| !command.is_empty()),
        drill_service: drill.as_ref().and_then(|it| it.service.clone()),
    }
}

/// Tells the user which data stays when effective rules are removed.
pub(super) fn removal_notes(before: &Protection, after: &Protection) -> Vec<String> {
    let mut notes = Vec::new();
    if before.copies.is_some_and(|copies| copies > 0) && after.copies.is_none() {
        notes.push("volumes keep their copies; to remove them, run: smartnode volume copies VOLUME 0".to_owned());
    }
    if before.is_synchronous() && after.replication.is_none() {
        let command = "smartnode volume copies VOLUME N --replication async";
        notes
            .push(format!("synchronous volumes keep their mode and at least one copy; to change that, run: {command}"));
    }
    if let Some(target) = before.backup.as_ref().filter(|_| before.backup != after.backup) {
        notes.push(format!("backups to {target} stop; the existing ones stay"));
    }
    let new_site = after.standby.as_ref().map(|it| &it.site);
    if let Some(site) = before.standby.as_ref().map(|it| &it.site).filter(|site| Some(*site) != new_site) {
        notes.push(format!("the standby's data stays at {site}; see: smartnode standby list"));
    }
    notes
}

/// Tells the user when a new mode takes effect. `needs_restart` is whether a volume in use may be in the old one.
pub(super) fn mode_note(
    before: &Protection,
    after: &Protection,
    is_declaration: bool,
    needs_restart: bool,
) -> Option<String> {
    let mode = after.replication.filter(|mode| before.replication != Some(*mode))?;
    let is_weaker = before.replication.is_some_and(|old| stronger_mode(old, mode) == old);
    if is_weaker && !is_declaration {
        return Some("a default never weakens the replication mode of existing volumes".to_owned());
    }
    (needs_restart && before.is_synchronous() != after.is_synchronous()).then(|| {
        format!(
            "volumes in use switch to {mode} replication when their machines restart; see: smartnode protect status"
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn changed(own: &Protection, inherited: &Protection, update: Value) -> Result<Protection> {
        apply(own.clone(), inherited, &serde_json::from_value(update).unwrap())
    }

    fn declared(update: Value) -> Protection {
        changed(&Protection::default(), &Protection::default(), update).unwrap()
    }

    #[test]
    fn omitted_rules_keep_their_values() {
        let own =
            declared(json!({ "copies": 1, "standby_site": "ams", "wait_for_peer": true, "drill_every_ms": 60_000 }));
        let own = changed(&own, &Protection::default(), json!({ "standby_every_ms": 2_000, "drill_service": "db" }));
        let expected = json!({
            "copies": 1, "standby_site": "ams", "standby_every_ms": 2_000, "wait_for_peer": true,
            "drill_every_ms": 60_000, "drill_service": "db",
        });
        assert_eq!(serde_json::to_value(view(&own.unwrap())).unwrap(), expected);
    }

    #[test]
    fn none_overrides_a_default_and_inherit_restores_it() {
        let inherited = declared(json!({ "backup": "nightly", "standby_site": "ams" }));
        let off = changed(&Protection::default(), &inherited, json!({ "backup": "none" })).unwrap();
        let effective = off.clone().inheriting(&inherited);
        assert!(effective.backup.is_none() && effective.standby.is_some());
        assert_eq!(removal_notes(&inherited, &effective), ["backups to nightly stop; the existing ones stay"]);
        assert_eq!(changed(&off, &inherited, json!({ "inherit": ["backup"] })).unwrap(), Protection::default());
        let faster = changed(&off, &inherited, json!({ "standby_every_ms": 1_000 })).unwrap();
        assert_eq!(faster.standby.unwrap().site.as_str(), "ams");
    }

    #[test]
    fn a_synchronous_mode_needs_an_own_or_inherited_copy() {
        let (none, default) = (Protection::default(), declared(json!({ "copies": 1, "replication": "strict" })));
        assert!(changed(&none, &none, json!({ "replication": "sync" })).is_err());
        assert!(changed(&none, &default, json!({ "replication": "sync" })).is_ok());
        assert!(changed(&default, &none, json!({ "copies": 0 })).is_err());
        assert!(changed(&default, &none, json!({ "copies": 0, "replication": "async" })).is_ok());
        let uncopied = changed(&none, &default, json!({ "copies": 0 })).unwrap();
        assert_eq!(uncopied.inheriting(&default).replication, None);
    }

    #[test]
    fn removing_the_standby_removes_its_drill() {
        let own = declared(json!({ "standby_site": "ams", "drill_every_ms": 60_000 }));
        let own = changed(&own, &Protection::default(), json!({ "standby_site": "none" })).unwrap();
        assert_eq!(own, Protection { no_standby: true, ..Protection::default() });
    }

    #[test]
    fn incomplete_and_oversized_rules_are_rejected() {
        for update in [
            json!({ "copies": 5 }),
            json!({ "backup": "Nightly!" }),
            json!({ "standby_every_ms": 5_000 }),
            json!({ "standby_site": "none", "wait_for_peer": true }),
            json!({ "standby_site": "ams", "standby_every_ms": 999 }),
            json!({ "drill_every_ms": 60_000 }),
            json!({ "standby_site": "ams", "drill_command": ["true"] }),
            json!({ "standby_site": "ams", "drill_every_ms": 1_000 }),
            json!({ "standby_site": "ams", "drill_every_ms": 60_000, "drill_command": ["x".repeat(3_000)] }),
        ] {
            assert!(changed(&Protection::default(), &Protection::default(), update.clone()).is_err(), "{update}");
        }
    }
}
