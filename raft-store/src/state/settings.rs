//! Operator settings: tenant quotas, automatic rebalancing and cluster backups.
//!
//! The ledger does not track node load. It records which machines were rebalanced, so that none bounces back and forth,
//! even across leader changes.

use fabric::limits::{BALANCE_AFTER_MS, BALANCE_COOLDOWN, BALANCE_MOVES_MAX};
use fabric::{Code, MachineId, Refusal, reason};

use super::cluster::millis;
use super::volumes::backups::{new_schedule, with_backup_result};
use super::{State, truncate};
use crate::command::{Command, Outcome, RegistryMirror, SettingCommand};
use crate::limits::REASON_BYTES_MAX;

const MIRRORS_MAX: usize = 32;
const MIRROR_BYTES_MAX: usize = 512;

/// Whether a machine that was rebalanced at `at_ms` may not be moved again yet.
fn in_cooldown(at_ms: u64, now_ms: u64) -> bool {
    at_ms.saturating_add(millis(BALANCE_COOLDOWN)) > now_ms
}

impl State {
    pub(super) fn apply_setting(&mut self, term: u64, ask: &SettingCommand) -> Result<Outcome, Refusal> {
        match ask {
            SettingCommand::Quota { tenant, limits, expected_revision } => {
                self.update_quota(tenant, limits, *expected_revision)
            }
            SettingCommand::CorrectTime { time_ms } => Ok(self.correct_time(*time_ms)),
            SettingCommand::Ca(command) => self.change_ca(command),
            SettingCommand::Role(command) => self.change_role(command, term),
            SettingCommand::Architecture(report) => self.set_architecture(report.0, &report.1),
            SettingCommand::Variant(command) => self.apply_variant(command),
            SettingCommand::Mirror { registry, mirror } => self.set_mirror(registry, mirror.as_deref()),
            SettingCommand::Registry { address } => self.set_registry(address.as_deref()),
            SettingCommand::HoldLevel { is_held } => Ok(self.set_level_hold(*is_held)),
            SettingCommand::Balance { after_ms } => self.set_balancing(*after_ms),
            SettingCommand::Rebalance { machines, .. } => self.record_rebalance(machines),
            SettingCommand::BackUp { plan } => {
                let plan = plan.as_deref().map(|plan| new_schedule(plan, self.backup_schedule())).transpose()?;
                self.set_backup_schedule(plan);
                Ok(Outcome::Done { revision: self.revision() })
            }
            SettingCommand::BackedUp { created_ms, problem } => {
                // The schedule may have been removed meanwhile.
                if let Some(schedule) = self.backup_schedule() {
                    let plan = with_backup_result(schedule, self.now_ms(), *created_ms, problem.as_deref());
                    self.set_backup_schedule(Some(plan));
                }
                Ok(Outcome::Done { revision: self.revision() })
            }
        }
    }

    /// Whether a machine was rebalanced too recently to be moved again.
    pub fn in_balance_cooldown(&self, machine: MachineId, now_ms: u64) -> bool {
        self.settings.extension.balanced.get(&machine).is_some_and(|at_ms| in_cooldown(*at_ms, now_ms))
    }

    fn set_mirror(&mut self, registry: &str, mirror: Option<&RegistryMirror>) -> Result<Outcome, Refusal> {
        let (noun, mirrors) = ("registry mirror", &mut self.settings.extension.registry_mirrors);
        if registry.len() + mirror.map_or(0, |it| it.url.len()) > MIRROR_BYTES_MAX {
            return Err(Refusal::new(Code::Invalid, reason!(InvalidPolicy, noun)));
        }
        let Some(mirror) = mirror else {
            let not_found = || Refusal::new(Code::NotFound, reason!(PolicyNotFound, noun, registry));
            return mirrors.remove(registry).map(|_| Outcome::Removed).ok_or_else(not_found);
        };
        if mirrors.len() >= MIRRORS_MAX && !mirrors.contains_key(registry) {
            return Err(Refusal::new(Code::Limit, reason!(PolicyLimitReached, noun, MIRRORS_MAX)));
        }
        mirrors.insert(registry.to_owned(), mirror.clone());
        Ok(Outcome::Done { revision: self.revision() })
    }

    fn set_balancing(&mut self, after_ms: Option<u64>) -> Result<Outcome, Refusal> {
        if let Some(after_ms) = after_ms.filter(|after_ms| !BALANCE_AFTER_MS.contains(after_ms)) {
            let message = reason!(BalanceDelayRange);
            return Err(Refusal::new(Code::Invalid, message).field("after_ms", after_ms));
        }
        self.settings.extension.balance_after_ms = after_ms;
        Ok(Outcome::Done { revision: self.revision() })
    }

    fn record_rebalance(&mut self, machines: &[MachineId]) -> Result<Outcome, Refusal> {
        let now_ms = self.now_ms();
        if self.settings.extension.balance_after_ms.is_none() {
            return Err(Refusal::new(Code::Denied, reason!(BalancingDisabled)));
        }
        if let Some(machine) = machines.iter().find(|machine| self.in_balance_cooldown(**machine, now_ms)) {
            let message = reason!(RecentlyBalanced);
            return Err(Refusal::new(Code::TooEarly, message).field("machine", machine));
        }
        let balanced = &self.settings.extension.balanced;
        let recent = balanced.values().filter(|at_ms| in_cooldown(**at_ms, now_ms)).count();
        if recent + machines.len() > BALANCE_MOVES_MAX {
            let message = reason!(BalanceLimit, BALANCE_MOVES_MAX);
            return Err(Refusal::new(Code::Limit, message));
        }
        let balanced = &mut self.settings.extension.balanced;
        balanced.retain(|_, at_ms| in_cooldown(*at_ms, now_ms));
        balanced.extend(machines.iter().map(|machine| (*machine, now_ms)));
        Ok(Outcome::Done { revision: self.revision() })
    }
}

/// The proposer's reason for a rebalance, for the audit log.
pub(super) fn rebalance_details(command: &Command) -> Option<String> {
    let Command::Setting(setting) = command else { return None };
    let SettingCommand::Rebalance { reason, .. } = &**setting else { return None };
    Some(truncate(reason, REASON_BYTES_MAX))
}
