//! The soak test: random commands and faults on real daemons at two sites, checked by oracles. A chaos run has one
//! site, denser faults and constant clients, and also works on virtual machines. Run with `make soak`; see
//! docs/development/testing.md.
#![expect(clippy::disallowed_methods, reason = "has a budget of real time")]

mod actions;
mod background;
mod billing;
mod catalogue;
mod census;
mod chaos;
mod clients;
mod delivery;
mod draw;
mod faults;
mod fixtures;
mod hosts;
mod inventory;
mod monitor;
mod namespaces;
mod oracle;
mod oracles;
mod random;
mod runner;
mod shrink;
mod step;
mod sync_volumes;
mod world;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fabric::testing::scaled;

pub use self::actions::NODES_MAX;
pub use self::catalogue::{coverage_errors, topics};
pub use self::chaos::CHAOS_ROUNDS;
pub use self::hosts::{HostFault, Hosts};
pub use self::oracle::Failure;
use self::runner::Layout;
pub use self::runner::Report;
use self::step::NO_TENANT;
pub use self::step::{Step, parse_list};
pub use self::sync_volumes::{BlockProcess, SyncCluster, SyncSoak};
use crate::poll;

pub struct Soak {
    pub binary: PathBuf,
    /// The number of draws for each seed.
    pub rounds: usize,
    /// The first size of the larger site. By default, the seed selects it.
    pub nodes: Option<usize>,
    /// The topics to draw from; all if empty.
    pub topics: Vec<String>,
    /// Selects a chaos run, which ignores `nodes` and `topics`.
    pub is_chaos: bool,
}

/// Runs a chaos seed on three hosts that have formed a cluster. The calling thread must be in their network, and
/// `directory` must be absolute.
pub fn run_chaos_on(hosts: Arc<dyn Hosts>, seed: u64, rounds: usize, directory: &Path) -> Report {
    run_chaos(&Layout::ChaosOn(hosts), seed, rounds, directory)
}

fn run_chaos(layout: &Layout<'_>, seed: u64, rounds: usize, directory: &Path) -> Report {
    let setup = parse_list(&catalogue::read_table("chaos.txt")).expect("valid steps");
    let steps = chaos::draw(seed, rounds, scaled(chaos::ROUND_PAUSE));
    runner::run(layout, directory, |runner| {
        if runner.set_up(&setup) {
            steps.iter().for_each(|step| _ = runner.step(step));
        }
    })
}

impl Soak {
    fn layout(&self) -> Layout<'_> {
        if self.is_chaos { Layout::Chaos(&self.binary) } else { Layout::TwoSites(&self.binary) }
    }

    /// Runs a seed, with its transcript and logs in `directory`.
    pub fn run_seed(&self, seed: u64, directory: &Path) -> Report {
        if self.is_chaos {
            return run_chaos(&self.layout(), seed, self.rounds, directory);
        }
        let mut templates = catalogue::templates();
        templates.retain(|template| self.topics.is_empty() || self.topics.contains(&template.topic));
        let mut generator = draw::Generator::new(seed, &templates);
        runner::run(&self.layout(), directory, |runner| {
            if !runner.set_up(&generator.setup(&catalogue::read_table("setup.txt"), self.nodes)) {
                return;
            }
            for _ in 0..self.rounds {
                generator.next_round(&runner.world.inventory).iter().for_each(|step| _ = runner.step(step));
            }
            for command in ["drill", "clean-up"] {
                runner.step(&Step::new("fra", NO_TENANT, command));
            }
        })
    }

    /// Runs a command list.
    pub fn replay(&self, steps: &[Step], directory: &Path) -> Report {
        runner::run(&self.layout(), directory, |runner| steps.iter().for_each(|step| _ = runner.step(step)))
    }

    /// The shortest list found within `budget` that has shown the report's first failure.
    pub fn shorten(&self, report: &Report, budget: Duration, directory: &Path) -> Vec<Step> {
        let Some((end, failure)) = report.failures.first() else { return Vec::new() };
        let (start, earlier, (last, _)) = (Instant::now(), &report.steps[..*end], &report.steps[*end]);
        let complete = |steps: &[Step]| [steps, std::slice::from_ref(last)].concat();
        let fails = |steps: &[Step]| {
            let has_time = start.elapsed() < budget && !poll::is_interrupted();
            has_time.then(|| {
                self.replay(&complete(steps), directory).failures.iter().any(|(_, it)| it.kind == failure.kind)
            })
        };
        let select = |keep: &dyn Fn(&Step, i32) -> bool| -> Vec<Step> {
            earlier
                .iter()
                .filter(|(step, code)| code.is_some_and(|code| keep(step, code)))
                .map(|(step, _)| step.clone())
                .collect()
        };
        // Replays are slow, so first try without the steps that should have changed nothing.
        let likely = select(&|step, code| !oracle::is_refusal(code) && step.command != "check");
        let steps = if fails(&likely) == Some(true) { likely } else { select(&|_, _| true) };
        complete(&shrink::shrink(steps, fails))
    }
}
