//! Restores a unit's declaration, and names the rules that a restore leaves to the user.

use fabric::model::Name;
use raft_store::policies::protection::Protection;
use raft_store::policies::units::Unit;
use smartnode_api_types::backend::{Caller, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::UpdateProtection;
use smartnode_cluster::Progress;
use smartnode_text::shell_quote;

use crate::handle::Protect;

/// An exact value for a duration flag.
fn duration_argument(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (unit_ms, unit) = units.into_iter().find(|(unit_ms, _)| ms.is_multiple_of(*unit_ms)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / unit_ms)
}

/// A warning about the standby and drill rules. A restore omits them, because an existing standby may be newer than the
/// backup, and the first sync would replace it.
pub(super) fn omitted_rules(unit: &Unit, declared: &Protection) -> Option<String> {
    let (mut rules, mut flags) = (Vec::new(), Vec::new());
    if let Some(standby) = &declared.standby {
        rules.push("standby");
        flags.push(format!("--standby-site {} --standby-every {}", standby.site, duration_argument(standby.every_ms)));
        flags.extend(standby.wait_for_peer.then(|| "--wait-for-peer".to_owned()));
    }
    if let Some(drill) = &declared.drill {
        rules.push("drill schedule");
        flags.push(format!("--drill-every {}", duration_argument(drill.every_ms)));
        flags.extend(drill.service.iter().map(|service| format!("--drill-service {service}")));
        let script = match drill.command.as_slice() {
            [shell, flag, script] if shell == "/bin/sh" && flag == "-c" => script.clone(),
            words => Vec::from_iter(words.iter().map(|word| shell_quote(word))).join(" "),
        };
        flags.extend((!script.is_empty()).then(|| format!("--drill-command {}", shell_quote(&script))));
    }
    let (rules, flags) = (rules.join(" and "), flags.join(" "));
    (!rules.is_empty()).then(|| {
        format!(
            "warning: {unit} is restored without its {rules}; afterwards, run: smartnode protect set {unit} {flags}"
        )
    })
}

/// The error of a restore whose unit gets no backups. Without a declaration, no alert would report that.
fn backup_rule_error(unit: &Unit, mut failure: Failure) -> Failure {
    failure.refusal.message = format!("{unit} is restored, but has no backups: {}", failure.refusal.message);
    failure.hint(format!("smartnode protect set {unit} --tenant {} --backup TARGET", unit.tenant))
}

impl Protect {
    /// Declares each rule on its own, since this cluster may refuse some.
    ///
    /// # Errors
    /// Fails if the backup rule was refused, after declaring the others.
    pub(super) async fn restore_protection(
        &self,
        caller: &Caller,
        unit: &Unit,
        declared: &Protection,
        progress: &Progress,
    ) -> Result<()> {
        let off = |is_off: bool| is_off.then(|| "none".to_owned());
        let rules = [
            UpdateProtection { copies: declared.copies, ..UpdateProtection::default() },
            UpdateProtection { replication: declared.replication.map(Into::into), ..UpdateProtection::default() },
            UpdateProtection {
                backup: declared.backup.as_ref().map(Name::to_string).or(off(declared.no_backup)),
                ..UpdateProtection::default()
            },
            UpdateProtection { standby_site: off(declared.no_standby), ..UpdateProtection::default() },
            UpdateProtection { drill_every_ms: declared.no_drill.then_some(0), ..UpdateProtection::default() },
        ];
        let set = ops::SetProtection::at(unit.tenant.as_str(), &unit.to_string());
        let mut result = Ok(());
        for rule in rules.into_iter().filter(|rule| *rule != UpdateProtection::default()) {
            if let Err(failure) = self.send(caller, set.clone().body(&rule)).await {
                progress.add_note(format!("warning: failed to protect {unit} as before: {}", failure.refusal.message));
                if rule.backup.is_some() && declared.backup.is_some() {
                    result = Err(backup_rule_error(unit, failure));
                }
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use raft_store::policies::protection::{DrillRule, StandbyRule};

    use super::*;

    #[test]
    fn the_warning_has_a_command_with_all_omitted_settings() {
        let unit = Unit::parse(&"acme".parse().unwrap(), "project/shop").unwrap();
        assert_eq!(omitted_rules(&unit, &Protection { copies: Some(1), ..Protection::default() }), None);
        let standby = Some(StandbyRule { site: "ams".parse().unwrap(), every_ms: 90_000, wait_for_peer: true });
        let command = ["/bin/sh", "-c", "psql -c 'x' -q"].map(str::to_owned).into();
        let drill = Some(DrillRule { every_ms: 7 * 86_400_000, command, service: Some("db".into()) });
        let warning = omitted_rules(&unit, &Protection { standby, drill, ..Protection::default() }).unwrap();
        assert!(warning.contains("without its standby and drill schedule"), "{warning}");
        assert!(warning.contains("set project/shop --standby-site ams --standby-every 90s --wait-for-peer"));
        assert!(warning.ends_with(r#"--drill-every 7d --drill-service db --drill-command "psql -c 'x' -q""#));
    }
}
