//! `protect set`, `unset` and `default`: the rules that protect units.

mod targets;

use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::human;
use fabric::model::VOLUME_COPIES_MAX;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    DeclaredProtection, ProtectionRuleKind, ProtectionRules, RULE_OFF, UpdateProtection, VolumeReplication,
};
use smartnode_settings::error::Result;
use smartnode_settings::units;

pub(crate) use self::targets::resume_targets;
use super::units::unit_name;
use crate::arg_error::ArgError;
use crate::output;
use crate::session::Session;

/// The flag value that makes a rule follow the defaults again.
const INHERIT: &str = "inherit";

#[derive(Debug, Subcommand)]
pub(crate) enum DeclarationCommand {
    /// Declare the copies, backups and standby of an application
    ///
    /// Omitted flags keep their values; without any, the command shows the rules. "none" turns a rule off, and
    /// "inherit" returns it to the default. The rules also cover volumes that are added later.
    Set {
        /// NAME or KIND/NAME [default: the compose project in this directory]
        unit: Option<String>,
        #[command(flatten)]
        rules: RuleFlags,
        /// Service in which the drill command runs, or none
        #[arg(long, value_name = "SERVICE")]
        drill_service: Option<String>,
    },
    /// Remove a declaration, but keep its backups and standby data
    Unset {
        /// NAME or KIND/NAME [default: the compose project in this directory]
        unit: Option<String>,
    },
    /// Show or set the protection of units that declare none
    ///
    /// A tenant's default also applies to its descendants, and overrides the cluster's.
    Default {
        /// Use the cluster's default instead of the tenant's (operators only)
        #[arg(long)]
        cluster: bool,
        #[command(flatten)]
        rules: RuleFlags,
    },
    /// Manage named backup targets
    #[command(subcommand)]
    Target(targets::TargetCommand),
}

/// A value, or `inherit`. For a number, `none` is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Setting<T> {
    Value(T),
    Inherit,
}

impl<T> Setting<T> {
    fn value(self) -> Option<T> {
        if let Setting::Value(value) = self { Some(value) } else { None }
    }
}

#[derive(Debug, Args)]
pub(crate) struct RuleFlags {
    /// Copies of each volume on other nodes, none or inherit
    #[arg(long, value_name = "N", value_parser = parse_copies)]
    copies: Option<Setting<u32>>,
    /// Replication mode of the copied volumes: async, sync, strict or inherit
    #[arg(long, value_name = "MODE", value_parser = parse_replication)]
    replication: Option<Setting<VolumeReplication>>,
    /// Named backup target (see `protect target list`), none or inherit
    #[arg(long, value_name = "TARGET")]
    backup: Option<String>,
    /// Linked site that keeps a standby, none or inherit
    #[arg(long, value_name = "SITE")]
    standby_site: Option<String>,
    /// Interval at which the standby is synced [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    standby_every: Option<Duration>,
    /// After a cold start of this site, start only when the standby's site has responded; =false turns this off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    wait_for_peer: Option<bool>,
    /// Interval between drills of the standby, none or inherit
    #[arg(long, value_name = "DURATION", value_parser = parse_drill_interval)]
    drill_every: Option<Setting<u64>>,
    /// Shell command that must succeed in a drill's clone, or none
    #[arg(long, value_name = "COMMAND")]
    drill_command: Option<String>,
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

fn parse_copies(text: &str) -> std::result::Result<Setting<u32>, ArgError> {
    match text {
        INHERIT => Ok(Setting::Inherit),
        RULE_OFF => Ok(Setting::Value(0)),
        _ => {
            let copies = text.parse::<u32>().ok().filter(|copies| *copies <= VOLUME_COPIES_MAX);
            copies.map(Setting::Value).ok_or(ArgError::Expected("a number from 0 to 4, none or inherit"))
        }
    }
}

fn parse_replication(text: &str) -> std::result::Result<Setting<VolumeReplication>, ArgError> {
    match text {
        INHERIT => Ok(Setting::Inherit),
        "async" => Ok(Setting::Value(VolumeReplication::Async)),
        "sync" => Ok(Setting::Value(VolumeReplication::Sync)),
        "strict" => Ok(Setting::Value(VolumeReplication::Strict)),
        _ => Err(ArgError::Expected("async, sync, strict or inherit")),
    }
}

fn parse_drill_interval(text: &str) -> std::result::Result<Setting<u64>, ArgError> {
    match text {
        INHERIT => Ok(Setting::Inherit),
        RULE_OFF | "never" => Ok(Setting::Value(0)),
        _ => Ok(Setting::Value(millis(units::parse_duration(text)?))),
    }
}

impl RuleFlags {
    fn into_update(self) -> UpdateProtection {
        let inherited = [
            (ProtectionRuleKind::Copies, self.copies == Some(Setting::Inherit)),
            (ProtectionRuleKind::Replication, self.replication == Some(Setting::Inherit)),
            (ProtectionRuleKind::Backup, self.backup.as_deref() == Some(INHERIT)),
            (ProtectionRuleKind::Standby, self.standby_site.as_deref() == Some(INHERIT)),
            (ProtectionRuleKind::Drill, self.drill_every == Some(Setting::Inherit)),
        ];
        let argv = |command: String| match command.as_str() {
            "" | RULE_OFF => Vec::new(),
            _ => vec!["/bin/sh".to_owned(), "-c".to_owned(), command],
        };
        UpdateProtection {
            copies: self.copies.and_then(Setting::value),
            replication: self.replication.and_then(Setting::value),
            backup: self.backup.filter(|target| target != INHERIT),
            standby_site: self.standby_site.filter(|site| site != INHERIT),
            standby_every_ms: self.standby_every.map(millis),
            wait_for_peer: self.wait_for_peer,
            drill_every_ms: self.drill_every.and_then(Setting::value),
            drill_command: self.drill_command.map(argv),
            inherit: inherited.into_iter().filter_map(|(kind, is_inherited)| is_inherited.then_some(kind)).collect(),
            ..UpdateProtection::default()
        }
    }
}

fn every(ms: u64) -> String {
    format!("every {}", human::duration(Duration::from_millis(ms)))
}

/// The copies, backup, standby and drill rules as text; `None` for those that are not set.
fn describe_rules(rules: &ProtectionRules) -> [Option<String>; 4] {
    let standby = rules.standby_site.as_ref().map(|site| {
        let interval = rules.standby_every_ms.map(|ms| format!(", {}", every(ms))).unwrap_or_default();
        let waits = if rules.wait_for_peer == Some(true) { ", waits for the peer after a cold start" } else { "" };
        format!("{site}{interval}{waits}")
    });
    let drill = rules.drill_every_ms.map(|ms| {
        let command = match rules.drill_command.as_deref() {
            None => String::new(),
            Some([shell, flag, script]) if shell == "/bin/sh" && flag == "-c" => format!(", runs {script:?}"),
            Some(words) => format!(", runs {:?}", words.join(" ")),
        };
        let service = rules.drill_service.as_ref().map(|service| format!(" in {service}")).unwrap_or_default();
        if ms == 0 { RULE_OFF.to_owned() } else { format!("{}{command}{service}", every(ms)) }
    });
    [rules.copies.map(|copies| copies.to_string()), rules.backup.clone(), standby, drill]
}

fn describe(subject: &str, protection: &DeclaredProtection) -> String {
    let rules = describe_rules(&protection.effective).into_iter().zip(describe_rules(&protection.declared));
    let mut mode = protection.effective.replication.map(|mode| {
        let source = if protection.declared.replication.is_none() { " (default)" } else { "" };
        format!(", {mode} replication{source}")
    });
    let mut text = format!("{subject}\n");
    for (label, (effective, declared)) in ["copies:", "backup:", "standby:", "drill:"].into_iter().zip(rules) {
        let source = if effective.is_some() && declared.is_none() { " (default)" } else { "" };
        // The mode belongs to the first line, with the copies.
        let suffix = mode.take().unwrap_or_default();
        text += &format!("  {label:<9}{}{source}{suffix}\n", effective.as_deref().unwrap_or(RULE_OFF));
    }
    text
}

fn print(session: &Session, protection: &DeclaredProtection) -> Result<()> {
    let subject = match (&protection.unit, &protection.tenant) {
        (Some(unit), _) => unit.clone(),
        (None, Some(tenant)) => format!("tenant/{tenant}"),
        (None, None) => "cluster".to_owned(),
    };
    output::print_object(session.global.output, protection, &subject, || describe(&subject, protection))?;
    protection.notes.iter().for_each(|note| session.info(note));
    Ok(())
}

async fn set_default(session: &mut Session, is_cluster: bool, update: UpdateProtection) -> Result<DeclaredProtection> {
    Ok(match (is_cluster, update == UpdateProtection::default()) {
        (true, true) => session.client.call(ops::GetClusterProtection::at()).await?,
        (true, false) => session.write(ops::SetClusterProtection::at().body(&update)).await?,
        (false, true) => session.client.call(ops::GetTenantProtection::at(session.tenant())).await?,
        (false, false) => session.write(ops::SetTenantProtection::at(session.tenant()).body(&update)).await?,
    })
}

pub(crate) async fn run(session: &mut Session, command: DeclarationCommand) -> Result<()> {
    let protection = match command {
        DeclarationCommand::Set { unit, rules, drill_service } => {
            let unit = unit_name(session, unit).await?;
            let drill_service = drill_service.map(|service| if service == RULE_OFF { String::new() } else { service });
            let update = UpdateProtection { drill_service, ..rules.into_update() };
            match update == UpdateProtection::default() {
                true => session.client.call(ops::GetProtection::at(session.tenant(), &unit)).await?,
                false => session.write(ops::SetProtection::at(session.tenant(), &unit).body(&update)).await?,
            }
        }
        DeclarationCommand::Unset { unit } => {
            let unit = unit_name(session, unit).await?;
            session.write(ops::UnsetProtection::at(session.tenant(), &unit)).await?
        }
        DeclarationCommand::Default { cluster, rules } => set_default(session, cluster, rules.into_update()).await?,
        DeclarationCommand::Target(command) => return targets::run(session, command).await,
    };
    print(session, &protection)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_rules_are_marked() {
        let declared = ProtectionRules {
            standby_site: Some("ams".into()),
            standby_every_ms: Some(5_000),
            ..ProtectionRules::default()
        };
        let effective = ProtectionRules { copies: Some(1), ..declared.clone() };
        let text = describe("project/shop", &DeclaredProtection { declared, effective, ..Default::default() });
        let expected =
            "project/shop\n  copies:  1 (default)\n  backup:  none\n  standby: ams, every 5.0s\n  drill:   none\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn the_replication_mode_follows_the_copies() {
        let declared = ProtectionRules { replication: Some(VolumeReplication::Sync), ..ProtectionRules::default() };
        let effective = ProtectionRules { copies: Some(1), ..declared.clone() };
        let text = describe("project/shop", &DeclaredProtection { declared, effective, ..Default::default() });
        assert!(text.contains("  copies:  1 (default), sync replication\n  backup:  none\n"), "{text}");
    }
}
