//! The table of a rebuild's plan or result.

use fabric::human;
use serde::Serialize;
use smartnode_backup_format::rebuild::{Gap, Plan, Takeover, UnitContent};
use smartnode_backup_format::{Backup, list_names};
use smartnode_settings::error::{CliError, Exit, Result};

use super::Catalog;
use crate::flags::Output;
use crate::output::{self, Row};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Outcome {
    Planned,
    Done,
    Missing,
    /// Missing, as an earlier run has reported, and accepted with `--partial`.
    Accepted,
}

#[derive(Debug, Clone, Serialize)]
struct Item {
    kind: &'static str,
    name: String,
    outcome: Outcome,
    /// The time of the restored data.
    #[serde(skip_serializing_if = "Option::is_none")]
    made_ms: Option<u64>,
    detail: String,
}

impl Row for Item {
    const COLUMNS: &'static [&'static str] = &["kind", "name", "outcome", "data from", "detail"];
    fn name(&self) -> String {
        self.name.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let outcome = match self.outcome {
            Outcome::Planned => "planned",
            Outcome::Done => "done",
            Outcome::Missing => "missing",
            Outcome::Accepted => "accepted",
        };
        let age = self.made_ms.map_or("-".to_owned(), |made_ms| human::age(now_ms, made_ms));
        vec![self.kind.to_owned(), self.name.clone(), outcome.to_owned(), age, self.detail.clone()]
    }
}

#[derive(Debug)]
pub(super) struct Report {
    items: Vec<Item>,
}

impl Report {
    /// Starts with the content of the cluster backup.
    pub(super) fn new(backup: &Backup) -> Self {
        Self::with_cluster(backup, Outcome::Done)
    }

    fn with_cluster(backup: &Backup, outcome: Outcome) -> Self {
        let counts = [
            human::count(backup.state.tenants.len(), "tenant"),
            human::count(backup.state.machines.len(), "machine"),
            human::count(backup.images.len(), "image"),
            human::count(backup.stores.len(), "key-value store"),
        ];
        let (name, made_ms) = (backup.header.cluster.to_string(), Some(backup.header.created_ms));
        Report { items: vec![Item { kind: "cluster", name, outcome, made_ms, detail: counts.join(", ") }] }
    }

    pub(super) fn planned(backup: &Backup, plan: &Plan, catalog: &Catalog, contents: &[Option<UnitContent>]) -> Self {
        let mut report = Self::with_cluster(backup, Outcome::Planned);
        for restore in &plan.volumes {
            let made_ms = catalog.stored[restore.stored].backup.made_ms;
            report.add_volume(&restore.volume, Outcome::Planned, Some(made_ms), "restore");
        }
        for (restore, content) in plan.units.iter().zip(contents) {
            let backup = &catalog.stored[restore.stored].backup;
            let others = content.as_ref().map(|it| format!(", {}", it.describe())).unwrap_or_default();
            let volumes = human::count(restore.volumes.len(), "volume");
            let detail = format!("restore backup {}: {volumes}{others}", backup.id);
            report.add_dated("unit", &restore.unit, Outcome::Planned, Some(backup.made_ms), &detail);
        }
        for Takeover { subject, site, .. } in &plan.takeovers {
            report.add("standby", subject, Outcome::Planned, format!("run here without site {site}"));
        }
        for pull in &plan.pulls {
            report.add("image", &pull.image, Outcome::Planned, format!("pull {}", pull.reference));
        }
        plan.pinned_services.iter().for_each(|it| report.add("service", it, Outcome::Planned, "unpin"));
        plan.pinned_machines.iter().for_each(|it| report.add("machine", it, Outcome::Planned, "unpin"));
        plan.lost_disks.iter().for_each(|it| report.add("disk", &it.machine, Outcome::Planned, "abandon"));
        plan.gaps.iter().for_each(|gap| report.add_gap(gap));
        report
    }

    pub(super) fn add(&mut self, kind: &'static str, name: &dyn ToString, outcome: Outcome, detail: impl Into<String>) {
        self.items.push(Item { kind, name: name.to_string(), outcome, made_ms: None, detail: detail.into() });
    }

    pub(super) fn add_volume(&mut self, name: &dyn ToString, outcome: Outcome, made_ms: Option<u64>, detail: &str) {
        self.add_dated("volume", name, outcome, made_ms, detail);
    }

    pub(super) fn add_dated(
        &mut self,
        kind: &'static str,
        name: &dyn ToString,
        outcome: Outcome,
        made_ms: Option<u64>,
        detail: &str,
    ) {
        self.items.push(Item { kind, name: name.to_string(), outcome, made_ms, detail: detail.to_owned() });
    }

    pub(super) fn add_gap(&mut self, gap: &Gap) {
        self.add(gap.kind(), &gap.name(), Outcome::Missing, gap.describe(output::now_ms()));
    }

    /// Adds the result of a step. Returns whether it succeeded.
    pub(super) fn add_result(&mut self, kind: &'static str, name: &dyn ToString, result: Result<String>) -> bool {
        let is_done = result.is_ok();
        match result {
            Ok(detail) => self.add(kind, name, Outcome::Done, detail),
            Err(CliError { cause, hint: Some(hint), .. }) => {
                self.add(kind, name, Outcome::Missing, format!("{cause}; {hint}"));
            }
            Err(error) => self.add(kind, name, Outcome::Missing, error.cause),
        }
        is_done
    }

    pub(super) fn print(&self, format: Output) -> Result<()> {
        output::print_items(format, self.items.clone())
    }

    /// Fails if anything did not come back.
    pub(super) fn verdict(&self) -> Result<()> {
        let missing = self.items.iter().filter(|item| item.outcome == Outcome::Missing);
        let missing: Vec<String> = missing.map(|item| format!("{} {}", item.kind, item.name)).collect();
        if missing.is_empty() {
            return Ok(());
        }
        Err(CliError::new(Exit::Failed, format!("the rebuild is incomplete; missing: {}", list_names(&missing)))
            .hint("the node is running; fix the causes in the table, then repeat the command to resume"))
    }
}
