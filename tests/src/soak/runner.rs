//! Runs steps on new sites, and passes each outcome to the oracles.
#![expect(clippy::disallowed_methods, reason = "writes the transcript")]

use std::fs::{self, File};
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use super::catalogue::{find_known, read_table};
use super::hosts::Hosts;
use super::monitor::now_ms;
use super::namespaces::Namespaces;
use super::oracle::{Failure, Oracle, Outcome, is_refusal};
use super::oracles::{self, drills, leaks};
use super::step::{NO_TENANT, Step};
use super::world::World;
use super::{actions, chaos};
use crate::sites::{AMS, FRA, other_site};
use crate::{CommandOutput, poll};

#[derive(Debug, Default)]
pub struct Report {
    /// Each step with its exit code, or `None` if it was skipped.
    pub steps: Vec<(Step, Option<i32>)>,
    /// Each new failure with the index of the step that revealed it.
    pub failures: Vec<(usize, Failure)>,
    /// The descriptions of the known failures that occurred.
    pub known: Vec<String>,
    /// The number of acknowledged volume writes.
    pub writes: usize,
}

pub(super) struct Runner {
    pub world: World,
    pub report: Report,
    oracles: Vec<Box<dyn Oracle>>,
    transcript: File,
    /// When the test began to read the current inventory.
    refreshed_ms: u64,
}

/// The hosts and sites of a run.
pub(super) enum Layout<'a> {
    /// Two sites in namespaces, which run this binary.
    TwoSites(&'a Path),
    /// A chaos run in namespaces, which run this binary.
    Chaos(&'a Path),
    /// A chaos run on hosts that have formed a cluster, and whose network this thread is in.
    ChaosOn(Arc<dyn Hosts>),
}

impl Layout<'_> {
    fn start_world(&self, directory: &Path) -> World {
        match self {
            Layout::TwoSites(binary) => World::with_two_sites(binary),
            Layout::Chaos(binary) => {
                let namespaces = Namespaces::enter(binary, chaos::NODES);
                namespaces.cluster().form();
                World::with_one_site(Arc::new(namespaces), directory.join("files"))
            }
            Layout::ChaosOn(hosts) => World::with_one_site(Arc::clone(hosts), directory.join("files")),
        }
    }

    fn oracles(&self) -> Vec<Box<dyn Oracle>> {
        match self {
            Layout::TwoSites(_) => oracles::for_two_sites(),
            Layout::Chaos(_) | Layout::ChaosOn(_) => oracles::for_chaos(),
        }
    }
}

/// Lets `drive` run steps on new sites. Writes the transcript and the daemons' logs to `directory`.
pub(super) fn run(layout: &Layout<'_>, directory: &Path, drive: impl FnOnce(&mut Runner) + Send) -> Report {
    fs::create_dir_all(directory).expect("the output directory");
    let transcript = File::create(directory.join("transcript.txt")).expect("the transcript");
    let run = || {
        let world = layout.start_world(directory);
        let mut runner =
            Runner { world, report: Report::default(), oracles: layout.oracles(), transcript, refreshed_ms: 0 };
        runner.refresh();
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| drive(&mut runner)))
            && !poll::is_interrupted()
        {
            runner.fail(Failure::new("aborted run", panic.downcast_ref::<String>().cloned().unwrap_or_default()));
        }
        for at in runner.world.sites.keys() {
            fs::write(directory.join(format!("n{}.log", at + 1)), runner.world.hosts.log(*at)).expect("a log");
        }
        runner.report.writes = runner.world.monitor.received().journals.values().map(|it| it.acked_ms.len()).sum();
        runner.report
    };
    // On its own thread, which enters the hosts' network namespace.
    std::thread::scope(|scope| scope.spawn(run).join()).expect("the sites start")
}

impl Runner {
    fn log(&mut self, line: &str) {
        let seconds = now_ms() / 1_000 % 86_400;
        let time = format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60);
        writeln!(self.transcript, "{time} {}", line.trim_end().replace('\n', "\n             "))
            .expect("the transcript");
    }

    fn refresh(&mut self) {
        self.refreshed_ms = now_ms();
        self.world.refresh();
    }

    fn fail(&mut self, failure: Failure) {
        let effective = self.report.steps.iter().filter(|(_, code)| code.is_some_and(|code| !is_refusal(code)));
        let history: Vec<&str> = effective.map(|(step, _)| step.command.as_str()).collect();
        if let Some(description) = find_known(&read_table("known-failures.txt"), &failure.to_string(), &history) {
            self.log(&format!("KNOWN {failure}"));
            self.report.known.push(description.to_owned());
        } else {
            self.log(&format!("FAILED {failure}"));
            self.report.failures.push((self.report.steps.len().saturating_sub(1), failure));
        }
    }

    /// Runs steps that must all succeed. Returns whether they did.
    pub(super) fn set_up(&mut self, steps: &[Step]) -> bool {
        for step in steps {
            if self.step(step) != Some(0) {
                self.fail(Failure::new("failed setup", step.to_string()));
                return false;
            }
        }
        true
    }

    /// Runs and records a step. Returns its exit code, or `None` if it was skipped.
    pub(super) fn step(&mut self, step: &Step) -> Option<i32> {
        self.log(&step.to_string());
        self.report.steps.push((step.clone(), Some(0)));
        match step.command.as_str() {
            "check" => self.check(),
            "drill" => self.drill(),
            "clean-up" => {
                actions::heal(&mut self.world);
                leaks::clean_up(&mut self.world).unwrap_or_else(|failure| self.fail(failure));
            }
            _ => self.report.steps.last_mut()?.1 = self.execute(step).map(|output| output.code),
        }
        self.report.steps.last()?.1
    }

    fn execute(&mut self, step: &Step) -> Option<CommandOutput> {
        let at = self.world.locate(&step.place)?;
        let site = if step.is_forwarded() { other_site(self.world.sites[&at]) } else { self.world.sites[&at] };
        // A forced operation is compared with the state just before it.
        if step.command.contains("--force") {
            self.refresh();
        }
        self.oracles.iter_mut().for_each(|oracle| oracle.before(&self.world, site, step));
        let (before, started_ms) = (self.world.inventory.clone(), self.refreshed_ms);
        let output = actions::execute(&mut self.world, at, step)?;
        self.log(&format!("    exit {}: {:.1500}{:.1500}", output.code, output.stderr, output.stdout));
        // Any change by a refused command shows up in the next inventory.
        if !is_refusal(output.code) || step.command.contains("--wait") {
            self.refreshed_ms = now_ms();
            // Reading dominates the run time, so changes in the other tenants are left to the next check.

            self.world.refresh_tenants(&|name| name == "acme" || name == step.tenant);
        }
        let outcome = Outcome { step, site, output: &output, before: &before, started_ms };
        let failures: Vec<_> = self.oracles.iter_mut().flat_map(|it| it.after(&mut self.world, &outcome)).collect();
        failures.into_iter().for_each(|failure| self.fail(failure));
        Some(output)
    }

    /// Ends the faults, stops the clients, and runs all oracles.
    fn check(&mut self) {
        actions::heal(&mut self.world);
        self.world.clients.stop();
        if std::mem::take(&mut self.world.monitor.received().is_sink_down) {
            // A test message ends the sink's back-off.
            [FRA, AMS].into_iter().for_each(|site| _ = self.world.cli(site, NO_TENANT, "sink test audit"));
        }
        for index in 0..self.oracles.len() {
            self.log(&format!("    checking {}", self.oracles[index].name()));
            self.oracles[index].check(&mut self.world).into_iter().for_each(|failure| self.fail(failure));
            self.oracles[index].measurements().iter().for_each(|line| self.log(&format!("      {line}")));
        }
        self.refresh();
    }

    fn drill(&mut self) {
        self.check();
        for (kind, drill) in drills::DRILLS {
            for step in drill(&self.world) {
                self.log(&format!("  {step}"));
                if let Some(output) = self.execute(&step).filter(|output| output.code != 0) {
                    self.fail(Failure::new(
                        format!("unusable {kind}"),
                        format!("`{}`: {}", step.command, output.stderr),
                    ));
                }
            }
        }
        self.check();
    }
}
