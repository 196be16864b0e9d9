//! `protect status`, and the notes about failover that `up` and `status` derive from the same prediction.

use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::human;
use smartnode_api_types::ops::{self, ReadOptions, SurvivalQuery};
use smartnode_api_types::types::{
    FailureCost, FailureImpact, FailureKind, ProtectionGap, ProtectionResult, Survival, SurvivalReport,
};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::flags::Output;
use crate::session::Session;
use crate::{hints, output};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that a note may delay another command.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum units in the note of `status`.
const NOTED_UNITS_MAX: u32 = 5;
/// Gaps that usually close within seconds of a deployment.
const TRANSIENT_GAPS: [&str; 4] = ["copy-pending", "image", "no-lease", "moving"];

#[derive(Debug, Subcommand)]
pub(crate) enum StatusCommand {
    /// Show what a lost node, zone or site, or a deletion, would cost
    Status(SurvivalArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SurvivalArgs {
    /// Project, app, service or machine, as NAME or KIND/NAME [default: all of the tenant]
    #[arg(value_name = "UNIT")]
    unit: Option<String>,
    /// List the units of all tenants
    #[arg(long, conflicts_with = "unit")]
    all_tenants: bool,
    /// Exit with code 1 unless declared protection holds and any node may fail; with --wait, wait until then
    #[arg(long)]
    check: bool,
}

pub(crate) async fn run(session: &mut Session, command: StatusCommand) -> Result<()> {
    let StatusCommand::Status(args) = command;
    let (waits, started) = (args.check && session.global.wait, tokio::time::Instant::now());
    let (report, problem) = loop {
        let mut report = fetch(session, &args, false).await?;
        // A failure is reported even without a quorum, but a node that is behind must not pass the check.
        if args.check && report.items.iter().all(|unit| check_failure(unit).is_none()) {
            report = fetch(session, &args, true).await?;
        }
        let problem = report.items.iter().find_map(check_failure).filter(|_| args.check);
        if !waits || problem.is_none() || started.elapsed() >= session.global.timeout {
            break (report, problem);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let (format, tenant, now_ms) = (session.global.output, session.tenant().to_owned(), output::now_ms());
    match report.items.as_slice() {
        [unit] if args.unit.is_some() => {
            output::print_object(format, unit, &qualified(unit), || localize(&details(unit, now_ms), &tenant))?;
        }
        units if format == Output::Name => {
            output::print_names(
                format,
                &report,
                &units.iter().map(|it| listed_name(it, args.all_tenants)).collect::<Vec<_>>(),
            )?;
        }
        units => {
            output::print_object(format, &report, "", || localize(&table(units, args.all_tenants, now_ms), &tenant))?
        }
    }
    let omitted = report.total.saturating_sub(report.items.len() as u64);
    if omitted > 0 {
        session.info(&format!("{omitted} more units are not listed; select a tenant with --tenant"));
    }
    match problem.or((args.check && omitted > 0).then(|| "not all units were checked".to_owned())) {
        Some(problem) if waits => Err(CliError::new(Exit::Timeout, format!("timed out: {problem}"))),
        Some(problem) => Err(CliError::new(Exit::Failed, problem)),
        None => Ok(()),
    }
}

async fn fetch(session: &mut Session, args: &SurvivalArgs, is_linearizable: bool) -> Result<SurvivalReport> {
    let tenant = session.tenant().to_owned();
    let consistency = is_linearizable.then_some("linearizable");
    Ok(match &args.unit {
        Some(unit) => {
            let call = ops::GetSurvival::at(&tenant, unit).with_each(ReadOptions::CONSISTENCY, consistency);
            let unit = session.client.call(call).await?;
            SurvivalReport { total: 1, at_risk: u64::from(!unit.node.impact.is_automatic()), items: vec![unit] }
        }
        None if args.all_tenants => {
            let call = ops::ListClusterSurvival::at().with_each(ReadOptions::CONSISTENCY, consistency);
            session.client.call(call).await?
        }
        None => {
            let call = ops::ListSurvival::at(&tenant).with_each(ReadOptions::CONSISTENCY, consistency);
            session.client.call(call).await?
        }
    })
}

fn qualified(unit: &Survival) -> String {
    format!("{}/{}", unit.kind, unit.name)
}

fn listed_name(unit: &Survival, with_tenant: bool) -> String {
    if with_tenant { format!("{}/{}", unit.tenant, qualified(unit)) } else { qualified(unit) }
}

/// Adapts the commands in `text` to this invocation.
fn localize(text: &str, tenant: &str) -> String {
    hints::with_global_options(&text.replace(&format!("smartnode --tenant {tenant} "), "smartnode "))
}

/// Whether a unit is named like a git source's preview, `NAME--HASH`. Previews have no protection on purpose.
fn is_preview(unit: &Survival) -> bool {
    let is_hash = |text: &str| text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    ["project", "app"].contains(&unit.kind.as_str()) && unit.name.rsplit_once("--").is_some_and(|it| is_hash(it.1))
}

/// The gaps for which a remedy is suggested.
fn advised_gaps(unit: &Survival) -> &[ProtectionGap] {
    if is_preview(unit) { &[] } else { &unit.gaps }
}

/// Why `--check` fails for a unit.
fn check_failure(unit: &Survival) -> Option<String> {
    let drill = [&unit.standby_drill, &unit.backup_drill].into_iter().flatten().find_map(|it| it.problem.as_ref());
    let problem = match (unit.violations.first(), drill) {
        (Some(violation), _) => violation.clone(),
        _ if !unit.node.impact.is_automatic() && !is_preview(unit) => format!("cannot fail over: {}", unit.node.reason),
        (None, drill) => format!("the last drill failed: {}", drill?),
    };
    Some(format!("{}: {problem}", qualified(unit)))
}

fn lost_writes(cost: &FailureCost) -> String {
    let bound = match (cost.impact, cost.lost_writes_seconds) {
        (FailureImpact::Lost, _) => return "all".to_owned(),
        (_, None) => return "no limit".to_owned(),
        (_, Some(0)) => "none".to_owned(),
        (_, Some(seconds @ ..=120)) => format!("up to {seconds}s"),
        // The format drops its smaller units, and a bound must not shrink.
        (_, Some(seconds @ ..=7_200)) => format!("up to {}m", seconds.div_ceil(60)),
        (_, Some(seconds)) => format!("up to {}h", seconds.div_ceil(3_600)),
    };
    if cost.resets_disk { format!("{bound} in volumes, empty disk") } else { bound }
}

fn cost_cell(cost: &FailureCost) -> String {
    match (cost.impact, cost.lost_writes_seconds) {
        (FailureImpact::Lost, _) => cost.impact.to_string(),
        (_, Some(0)) if !cost.resets_disk => cost.impact.to_string(),
        (impact, _) => format!("{impact} ({})", lost_writes(cost)),
    }
}

/// The age of the last success among `results`.
fn result_cell(results: &[&Option<ProtectionResult>], now_ms: u64) -> String {
    let results = || results.iter().copied().flatten();
    let age = results().filter_map(|it| it.succeeded_ms).max().map(|at_ms| human::age(now_ms, at_ms));
    match (age, results().any(|it| it.problem.is_some())) {
        (Some(age), true) => format!("{age}, then failed"),
        (Some(age), false) => age,
        (None, true) => "failed".to_owned(),
        (None, false) => "never".to_owned(),
    }
}

/// The violations, failed drills and gaps of a unit, each line starting with `prefix`.
fn problem_lines(unit: &Survival, prefix: &str) -> String {
    let mut lines: Vec<String> =
        unit.violations.iter().map(|text| format!("declaration does not hold: {text}")).collect();
    for (source, drill) in [("backup", &unit.backup_drill), ("standby", &unit.standby_drill)] {
        let problem = drill.as_ref().and_then(|drill| drill.problem.as_ref());
        lines.extend(problem.map(|problem| format!("{source} drill failed: {problem}")));
    }
    for store in &unit.retained_stores {
        lines.push(format!(
            "store {store} has values that the other site replaced. Next: smartnode --tenant {} app kv list {store}",
            unit.tenant
        ));
    }
    for ProtectionGap { failure, subject, reason, command, .. } in advised_gaps(unit) {
        let failure = if *failure == FailureKind::Deletion { failure.to_string() } else { format!("{failure} loss") };
        lines.push(format!("{failure}: {subject}: {reason}. Next: {command}"));
    }
    lines.iter().map(|line| format!("{prefix}{line}\n")).collect()
}

/// The role of a unit that does not run at this site.
fn idle_role(unit: &Survival) -> &'static str {
    if unit.gaps.iter().any(|gap| gap.code == "unconfirmed") { "unconfirmed" } else { "standby" }
}

fn table(units: &[Survival], with_tenants: bool, now_ms: u64) -> String {
    if units.is_empty() {
        return "no projects, apps, services or machines\n".to_owned();
    }
    let name = |unit: &Survival| listed_name(unit, with_tenants);
    let row = |unit: &Survival| {
        let cell = |cost: Option<&FailureCost>| match cost {
            _ if unit.is_standby => idle_role(unit).to_owned(),
            Some(cost) => cost_cell(cost),
            None => "-".to_owned(),
        };
        let costs = [Some(&unit.node), unit.zone.as_ref(), Some(&unit.site), Some(&unit.deletion)].map(cell);
        let results =
            [result_cell(&[&unit.backup], now_ms), result_cell(&[&unit.backup_drill, &unit.standby_drill], now_ms)];
        std::iter::once(name(unit)).chain(costs).chain(results).collect::<Vec<String>>()
    };
    let columns = ["UNIT", "NODE LOSS", "ZONE LOSS", "SITE LOSS", "DELETION", "BACKUP", "DRILL"];
    let mut text = output::format_table(&columns, &units.iter().map(row).collect::<Vec<_>>());
    for unit in units {
        let problems = problem_lines(unit, "  ");
        if !problems.is_empty() {
            text.push_str(&format!("\n{}\n{problems}", name(unit)));
        }
    }
    text
}

fn details(unit: &Survival, now_ms: u64) -> String {
    let costs = [
        (FailureKind::Node, Some(&unit.node)),
        (FailureKind::Zone, unit.zone.as_ref()),
        (FailureKind::Site, Some(&unit.site)),
        (FailureKind::Deletion, Some(&unit.deletion)),
    ];
    let row = |(failure, cost): (FailureKind, Option<&FailureCost>)| {
        let cost = cost?;
        let worst = cost.worst.as_ref().filter(|worst| worst.as_str() != fabric::HIDDEN);
        let failure = worst.map_or(failure.to_string(), |worst| format!("{failure} {worst}"));
        Some(vec![failure, cost.impact.to_string(), lost_writes(cost), cost.reason.clone()])
    };
    let rows: Vec<Vec<String>> = costs.into_iter().filter_map(row).collect();
    let mut text = match unit.is_standby {
        true => format!("{}\nThe status at the primary shows the cost of failures.\n\n", unit.node.reason),
        false => output::format_table(&["FAILURE", "EFFECT", "LOST WRITES", "REASON"], &rows) + "\n",
    };
    let results =
        [("backup", &unit.backup), ("backup drill", &unit.backup_drill), ("standby drill", &unit.standby_drill)];
    for (label, result) in results {
        text.push_str(&format!("last {label:<14} {}\n", result_cell(&[result], now_ms)));
    }
    let problems = problem_lines(unit, "");
    if problems.is_empty() { text } else { format!("{text}\n{problems}") }
}

/// The gaps that keep parts of a unit from failing over.
fn failover_gaps(unit: &Survival) -> impl Iterator<Item = &ProtectionGap> {
    advised_gaps(unit).iter().filter(|gap| gap.failure == FailureKind::Node && !gap.impact.is_automatic())
}

/// One line for each command that would let services fail over.
fn failover_lines<'a>(gaps: impl Iterator<Item = &'a ProtectionGap>) -> Vec<String> {
    let mut groups: Vec<(&ProtectionGap, Vec<&str>)> = Vec::new();
    for gap in gaps {
        match groups.iter_mut().find(|(first, _)| first.command == gap.command && first.code == gap.code) {
            Some((_, subjects)) if subjects.contains(&gap.subject.as_str()) => {}
            Some((_, subjects)) => subjects.push(&gap.subject),
            None => groups.push((gap, vec![&gap.subject])),
        }
    }
    let line = |(gap, subjects): &(&ProtectionGap, Vec<&str>)| {
        format!("{} cannot fail over: {}. Next: {}", subjects.join(", "), gap.reason, gap.command)
    };
    groups.iter().map(line).collect()
}

/// A gap's subject is a volume only if no service uses it. `up` may have just advised deleting such a volume.
fn is_noted_after_up(gap: &ProtectionGap) -> bool {
    !TRANSIENT_GAPS.contains(&gap.code.as_str()) && !gap.subject.starts_with("volume ")
}

/// Names the services of a project that cannot fail over. Prints nothing if the node is old or slow.
pub(crate) async fn note_after_up(session: &mut Session, project: &str) {
    if session.global.quiet {
        return;
    }
    let tenant = session.tenant().to_owned();
    let get = || ops::GetSurvival::at(&tenant, &format!("project/{project}"));
    let fetch = async {
        let unit = session.client.call(get()).await.ok()?;
        if failover_gaps(&unit).all(|gap| gap.code != "quorum") {
            return Some(unit);
        }
        // A node that has missed one ping counts as lost until it responds.
        tokio::time::sleep(POLL_INTERVAL).await;
        session.client.call(get()).await.ok()
    };
    let Ok(Some(unit)) = tokio::time::timeout(NOTE_TIMEOUT, fetch).await else { return };
    for line in failover_lines(failover_gaps(&unit).filter(|gap| is_noted_after_up(gap))) {
        session.info(&localize(&format!("note: {line}"), &tenant));
    }
}

/// The units of a tenant, or of all, that would not survive the loss of a node. `None` if the node is old or slow.
pub(crate) async fn units_at_risk(session: &mut Session, tenant: Option<&str>) -> Option<SurvivalReport> {
    let call = match tenant {
        Some(tenant) => {
            let call = ops::ListSurvival::at(tenant).with(SurvivalQuery::AT_RISK, true);
            call.with(SurvivalQuery::LIMIT, NOTED_UNITS_MAX).erase()
        }
        None => {
            let call = ops::ListClusterSurvival::at().with(SurvivalQuery::AT_RISK, true);
            call.with(SurvivalQuery::LIMIT, NOTED_UNITS_MAX).erase()
        }
    };
    tokio::time::timeout(NOTE_TIMEOUT, session.client.call_as::<SurvivalReport>(call)).await.ok()?.ok()
}

/// The lines that `status` prints for [`units_at_risk`]. `tenant` is the session's.
pub(crate) fn risk_lines(report: &SurvivalReport, tenant: &str) -> String {
    let mut text = String::new();
    for unit in &report.items {
        let owner = if unit.tenant == tenant { String::new() } else { format!("tenant {}: ", unit.tenant) };
        text.extend(failover_lines(failover_gaps(unit)).iter().map(|line| format!("{owner}{line}\n")));
    }
    if let more @ 1.. = report.at_risk.saturating_sub(report.items.len() as u64) {
        let flag = if report.items.iter().any(|unit| unit.tenant != tenant) { " --all-tenants" } else { "" };
        text.push_str(&format!("{more} more cannot fail over. Next: smartnode protect status{flag}\n"));
    }
    localize(&text, tenant)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gap(subject: &str, command: &str) -> ProtectionGap {
        ProtectionGap {
            failure: FailureKind::Node,
            impact: FailureImpact::Lost,
            code: "no-copy".into(),
            subject: subject.into(),
            reason: "volume data has no copy".into(),
            command: format!("smartnode --tenant acme {command}"),
        }
    }

    fn shop() -> Survival {
        let (tenant, kind, name) = ("acme".to_owned(), "project".to_owned(), "shop".to_owned());
        Survival { tenant, kind, name, ..Survival::default() }
    }

    #[test]
    fn up_advises_no_copies_of_an_unused_volume() {
        assert!(is_noted_after_up(&gap("service db", "copy")));
        assert!(!is_noted_after_up(&gap("volume shop-site", "copy")));
    }

    #[test]
    fn services_with_the_same_remedy_share_a_line() {
        let scale = ProtectionGap { impact: FailureImpact::Restart, ..gap("service web", "scale") };
        let gaps = vec![gap("service db", "copy"), gap("service redis", "copy"), scale];
        let report = SurvivalReport { items: vec![Survival { gaps, ..shop() }], total: 9, at_risk: 3 };
        assert_eq!(
            risk_lines(&report, "acme"),
            "service db, service redis cannot fail over: volume data has no copy. Next: smartnode copy\n\
             2 more cannot fail over. Next: smartnode protect status\n"
        );
    }

    #[test]
    fn an_unconfirmed_unit_is_not_listed_as_a_standby() {
        let standby = Survival { is_standby: true, ..shop() };
        assert!(table(std::slice::from_ref(&standby), false, 0).contains("standby"));
        let gaps = vec![ProtectionGap { code: "unconfirmed".into(), ..gap("project/shop", "promote") }];
        let text = table(&[Survival { gaps, ..standby }], false, 0);
        assert!(text.contains("unconfirmed") && !text.contains("standby"), "{text}");
    }

    #[test]
    fn preview_needs_only_the_protection_that_is_declared_for_it() {
        let name = smartnode_compose::preview::Preview::new("shop", "feature/cart").name;
        let node = FailureCost { impact: FailureImpact::Lost, ..FailureCost::default() };
        let preview = Survival { name, node, gaps: vec![gap("service db", "copy")], ..shop() };
        assert!(check_failure(&preview).is_none() && problem_lines(&preview, "").is_empty());
        assert_eq!(failover_gaps(&preview).count(), 0);
        assert!(check_failure(&Survival { name: "shop--old".into(), ..preview.clone() }).is_some());
        assert!(check_failure(&Survival { violations: vec!["overdue".into()], ..preview }).is_some());
    }

    #[test]
    fn bounds_are_rounded_up() {
        let cell = |lost_writes_seconds| {
            cost_cell(&FailureCost { impact: FailureImpact::Restart, lost_writes_seconds, ..FailureCost::default() })
        };
        let cells = [Some(0), Some(60), Some(121), Some(86_401), None].map(cell);
        let expected = ["", " (up to 60s)", " (up to 3m)", " (up to 25h)", " (no limit)"];
        assert_eq!(cells, expected.map(|bound| format!("restart{bound}")));
        let lone = FailureCost { lost_writes_seconds: Some(60), resets_disk: true, ..FailureCost::default() };
        assert_eq!(lost_writes(&lone), "up to 60s in volumes, empty disk");
    }

    #[test]
    fn check_fails_for_violations_manual_failovers_and_failed_drills() {
        let node = FailureCost { impact: FailureImpact::Manual, ..FailureCost::default() };
        let backup_drill = Some(ProtectionResult { problem: Some("unhealthy".into()), ..ProtectionResult::default() });
        let violated = Survival { violations: vec!["overdue".into()], ..shop() };
        assert_eq!(check_failure(&shop()), None);
        for unit in [violated, Survival { node, ..shop() }, Survival { backup_drill, ..shop() }] {
            assert!(check_failure(&unit).is_some_and(|problem| problem.starts_with("project/shop: ")), "{unit:?}");
        }
    }
}
