//! The effects of a failure on the parts of a unit, and their sum.

use smartnode_api_types::types::{FailureCost, FailureImpact, FailureKind, ProtectionGap};

use super::remedies::ADD_NODE;

/// Maximum gaps per unit.
const GAPS_MAX: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Remedy {
    /// See [`ProtectionGap::code`].
    pub code: &'static str,
    pub command: String,
}

/// The effect of one failure on one part of a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub impact: FailureImpact,
    /// `None` if the loss has no bound.
    pub lost_ms: Option<u64>,
    /// Whether a machine restarts with an empty disk, which `lost_ms` does not cover.
    pub resets_disk: bool,
    pub subject: String,
    pub reason: String,
    pub remedy: Option<Remedy>,
}

impl Finding {
    /// A finding that loses no write, unless its impact is the loss of data.
    pub(super) fn new(impact: FailureImpact, subject: String, reason: impl Into<String>) -> Self {
        let lost_ms = (impact != FailureImpact::Lost).then_some(0);
        Finding { impact, lost_ms, resets_disk: false, subject, reason: reason.into(), remedy: None }
    }

    pub(super) fn losing(self, lost_ms: Option<u64>) -> Self {
        Finding { lost_ms, ..self }
    }

    pub(super) fn because(self, reason: impl Into<String>) -> Self {
        Finding { reason: reason.into(), ..self }
    }

    /// Appends a clause to the reason.
    pub(super) fn noting(self, clause: &str) -> Self {
        Finding { reason: format!("{}; {clause}", self.reason), ..self }
    }

    pub(super) fn closed_by(self, code: &'static str, command: impl Into<String>) -> Self {
        Finding { remedy: Some(Remedy { code, command: command.into() }), ..self }
    }

    fn severity(&self) -> (FailureImpact, u64) {
        (self.impact, self.lost_ms.unwrap_or(u64::MAX))
    }
}

/// The findings of all failures of one kind, each with the node or zone that was lost.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings(Vec<(Option<String>, Finding)>);

impl Findings {
    pub(super) fn add(&mut self, lost: Option<&str>, findings: Vec<Finding>) {
        self.0.extend(findings.into_iter().map(|finding| (lost.map(str::to_owned), finding)));
    }

    /// The worst impact and the largest loss, which may come from different failures.
    pub(super) fn cost(&self) -> FailureCost {
        let lost_ms = self.0.iter().try_fold(0, |most: u64, (_, finding)| Some(most.max(finding.lost_ms?)));
        let worst = self.0.iter().rev().max_by_key(|(_, finding)| finding.severity());
        FailureCost {
            impact: worst.map(|(_, finding)| finding.impact).unwrap_or_default(),
            lost_writes_seconds: lost_ms.map(|ms| ms.div_ceil(1000)),
            resets_disk: self.0.iter().any(|(_, finding)| finding.resets_disk),
            reason: worst
                .map_or("no service is interrupted".into(), |(_, it)| format!("{}: {}", it.subject, it.reason)),
            worst: worst.and_then(|(lost, _)| lost.as_deref()).map(Into::into),
        }
    }

    /// Appends the gaps, worst first, that no smaller failure has exposed.
    pub(super) fn append_gaps(mut self, failure: FailureKind, gaps: &mut Vec<ProtectionGap>) {
        self.0.sort_by_key(|(_, finding)| std::cmp::Reverse(finding.impact));
        for (_, Finding { impact, subject, reason, remedy, .. }) in self.0 {
            let Some(Remedy { code, command }) = remedy else { continue };
            let needs_zone = failure == FailureKind::Zone && command.starts_with(ADD_NODE);
            let reason = if needs_zone { format!("{reason}; add nodes in another zone") } else { reason };
            let is_known = |gap: &ProtectionGap| {
                let is_same_step = !matches!(failure, FailureKind::Node) && gap.command == command;
                is_same_step || (gap.code == code && gap.subject == subject)
            };
            if gaps.len() < GAPS_MAX && !gaps.iter().any(is_known) {
                gaps.push(ProtectionGap { failure, impact, code: code.to_owned(), subject, reason, command });
            }
        }
    }
}
