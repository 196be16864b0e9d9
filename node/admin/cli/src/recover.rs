//! `recover`: rebuilds the ledger after a permanent loss of quorum.

use std::time::Duration;

use clap::Args;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{RecoverLedger, Recovery};
use smartnode_settings::error::{CliError, Exit};

use super::output;
use super::progress::Progress;
use super::session::Session;

#[derive(Debug, Args)]
#[command(override_usage = "smartnode recover --quorum-lost --dead <NODE>... [OPTIONS]")]
pub struct RecoverArgs {
    /// Confirm that a majority of the voters is permanently lost; if they are only down, start them instead
    #[arg(long)]
    quorum_lost: bool,
    /// Permanently lost node to remove, by name or ID (repeatable)
    #[arg(long = "dead", required = true, value_name = "NODE")]
    dead: Vec<String>,
}

/// Shows which ledger entries a recovery would keep or lose, asks for confirmation, and then recovers.
pub(crate) async fn run(session: &mut Session, args: RecoverArgs) -> Result<(), CliError> {
    if !args.quorum_lost {
        return Err(CliError::new(
            Exit::Usage,
            "recovery may lose changes; use it only if a majority of voters is permanently lost",
        )
        .hint("restart the voters if possible; otherwise add --quorum-lost"));
    }
    let output = session.global.output;
    let body = RecoverLedger { dead: args.dead };
    let plan = session.client.call(ops::RecoverLedger::at().dry_run(true).body(&body)).await?;
    let summary = plan_text(&plan, output::now_ms());
    if session.global.dry_run {
        return output::print_object(output, &plan, &plan.epoch.to_string(), || summary + "\n");
    }
    session.explain_and_confirm(&summary, &format!("Recover the cluster without {}", plan.dead.join(", ")))?;
    let progress = Progress::new(session.global.quiet);
    progress.update("rebuilding the ledger");
    let recovery = session.client.call(ops::RecoverLedger::at().body(&body)).await?;
    drop(progress);
    output::print_object(output, &recovery, &recovery.epoch.to_string(), || {
        format!(
            "recovered the cluster in epoch {}; it has one voter until other nodes catch up (see smartnode \
             status)\nreplace the lost nodes with: smartnode token create\n",
            recovery.epoch
        )
    })
}

/// Describes which entries are kept, and what may be lost.
fn plan_text(plan: &Recovery, now_ms: u64) -> String {
    let dead = plan.dead.join(", ");
    let mut kept = format!(
        "this node's ledger up to entry {}, last changed {}",
        plan.last_index,
        human::age(now_ms, plan.last_ms)
    );
    if plan.unsettled > 0 {
        kept.push_str(&format!("; {} of these entries may be uncommitted", plan.unsettled));
    }
    let mut lost = format!("changes stored only on {dead}, even if acknowledged");
    if let Some(silent) = plan.silent_ms {
        let silent = human::duration(Duration::from_millis(silent));
        lost.push_str(&format!("; no contact with a leader for {silent}"));
    }
    let mut rows = vec![
        ("kept", kept),
        ("may be lost", lost),
        ("removed", format!("{dead} (permanently, including the local disks of the machines there)")),
    ];
    for (label, names, explanation) in [
        ("lost volumes", &plan.lost_volumes, "none of the remaining nodes has a copy"),
        ("lost data", &plan.other_data.lost, "none of the remaining nodes has a copy"),
        ("at risk", &plan.other_data.possibly_lost, "may have existed only on the removed nodes"),
        ("not fenced", &plan.unleased_machines, "may still be running without a lease; power off the host first"),
        ("from a copy", &plan.reverted_volumes, "writes since the last sync are lost"),
        (
            "cannot start",
            &plan.blocked_machines,
            "the machine's volume, its disk or the node that it is pinned to is gone",
        ),
    ] {
        if !names.is_empty() {
            rows.push((label, format!("{} ({explanation})", names.join(", "))));
        }
    }
    if !plan.survivors.is_empty() {
        rows.push(("will rejoin", plan.survivors.join(", ")));
    }
    rows.iter().map(|(key, value)| format!("{key:<12} {value}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_shows_what_is_kept_and_may_be_lost() {
        let plan = Recovery {
            epoch: 1,
            last_index: 40,
            last_ms: 1_000,
            unsettled: 2,
            silent_ms: Some(90_000),
            dead: vec!["n3".into(), "n4".into()],
            survivors: vec!["n2".into()],
            ..Recovery::default()
        };
        let text = plan_text(&plan, 181_000);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines.len(), 4, "{text}");
        assert!(lines[0].contains("entry 40, last changed 3m ago; 2 of these entries"), "{text}");
        assert!(lines[1].contains("stored only on n3, n4") && lines[1].ends_with("for 1m 30s"), "{text}");
        assert_eq!(lines[3], "will rejoin  n2");
        let text = plan_text(&Recovery { unleased_machines: vec!["shop/db".into()], ..plan }, 181_000);
        assert!(text.contains("not fenced   shop/db (may still be running"), "{text}");
    }
}
