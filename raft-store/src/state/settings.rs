//! Settings by operators: quotas of tenants, automatic balancing of the nodes, and backups of the cluster.
//!
//! The ledger does not know the load of nodes. It remembers which machines were moved for balancing, so that none is
//! moved back and forth, even if the leader changes.

use fabric::ids::MachineId;
use fabric::limits::{BALANCE_AFTER_MS, BALANCE_REST, BALANCED_MAX};
use fabric::rpc::Refusal;

use super::cluster::millis;
use super::volumes::backups::{begun, note};
use super::{State, clip};
use crate::codes;
use crate::command::{Command, Outcome, SettingAsk};
use crate::limits::REASON_BYTES_MAX;

/// Whether a machine that was moved for balancing at `at_ms` must still stay where it is.
fn rests(at_ms: u64, now_ms: u64) -> bool {
    at_ms.saturating_add(millis(BALANCE_REST)) > now_ms
}

impl State {
    pub(super) fn ask_setting(&mut self, ask: &SettingAsk) -> Result<Outcome, Refusal> {
        match ask {
            SettingAsk::Quota { tenant, limits, expected_revision } => {
                self.limit_tenant(tenant, limits, *expected_revision)
            }
            SettingAsk::CorrectTime { time_ms } => Ok(self.correct_time(*time_ms)),
            SettingAsk::Ca(command) => self.change_ca(command),
            SettingAsk::Balance { after_ms } => self.set_balancing(*after_ms),
            SettingAsk::Rebalance { machines, .. } => self.rebalance(machines),
            SettingAsk::BackUp { plan } => {
                let known = self.settings.later.backup.as_deref();
                self.settings.later.backup = plan.as_deref().map(|plan| begun(plan, known)).transpose()?.map(Box::new);
                Ok(Outcome::Done { revision: self.revision() })
            }
            SettingAsk::BackedUp { made_ms, problem } => {
                let now_ms = self.now_ms();
                // The schedule may have been removed meanwhile.
                if let Some(plan) = &mut self.settings.later.backup {
                    note(plan, now_ms, *made_ms, problem.as_deref());
                }
                Ok(Outcome::Done { revision: self.revision() })
            }
        }
    }

    /// Whether a machine was moved for balancing so shortly before `now_ms` that it must not move again.
    pub fn is_balanced(&self, machine: MachineId, now_ms: u64) -> bool {
        self.settings.later.balanced.get(&machine).is_some_and(|at_ms| rests(*at_ms, now_ms))
    }

    fn set_balancing(&mut self, after_ms: Option<u64>) -> Result<Outcome, Refusal> {
        if let Some(after_ms) = after_ms.filter(|after_ms| !BALANCE_AFTER_MS.contains(after_ms)) {
            let words = "the nodes are balanced once they have been uneven for 1 second to 1 day";
            return Err(Refusal::new(codes::INVALID, words).field("after_ms", after_ms));
        }
        self.settings.later.balance_after_ms = after_ms;
        Ok(Outcome::Done { revision: self.revision() })
    }

    fn rebalance(&mut self, machines: &[MachineId]) -> Result<Outcome, Refusal> {
        let now_ms = self.now_ms();
        if self.settings.later.balance_after_ms.is_none() {
            return Err(Refusal::new(codes::DENIED, "the nodes are balanced only when somebody asks for it"));
        }
        if let Some(machine) = machines.iter().find(|machine| self.is_balanced(**machine, now_ms)) {
            let words = "it has moved within the last hour to even out the nodes";
            return Err(Refusal::new(codes::TOO_EARLY, words).field("machine", machine));
        }
        let balanced = &self.settings.later.balanced;
        let resting = balanced.values().filter(|at_ms| rests(**at_ms, now_ms)).count();
        if resting + machines.len() > BALANCED_MAX {
            let words = format!("{BALANCED_MAX} machines an hour move to even out the nodes, and no more");
            return Err(Refusal::new(codes::LIMIT, words));
        }
        let balanced = &mut self.settings.later.balanced;
        balanced.retain(|_, at_ms| rests(*at_ms, now_ms));
        balanced.extend(machines.iter().map(|machine| (*machine, now_ms)));
        Ok(Outcome::Done { revision: self.revision() })
    }
}

/// Why machines are moved for balancing, in the words of the node that decided it.
pub(super) fn reason(command: &Command) -> Option<String> {
    let Command::Setting(ask) = command else { return None };
    let SettingAsk::Rebalance { reason, .. } = &**ask else { return None };
    Some(clip(reason, REASON_BYTES_MAX))
}
