//! Draws the steps of a chaos run: overlapping faults on three nodes, while machines move and a service changes. The
//! seed alone determines them. Does no IO.

use std::time::Duration;

use super::faults::{FAULTS, Fault};
use super::hosts::HostFault;
use super::random::SplitMix;
use super::step::{NO_TENANT, Step};

pub(super) const NODES: usize = 3;
/// The number of rounds, unless the user sets it.
pub const CHAOS_ROUNDS: usize = 25;
/// The time that each round waits, at a time scale of 1.
pub(super) const ROUND_PAUSE: Duration = Duration::from_secs(2);
const FAULTY_NODES_MAX: usize = 2;
/// Long enough for some faults to outlast a lease.
const FAULT_ROUNDS_MAX: usize = 6;
/// The standalone machines in `chaos.txt`.
const MACHINES: [&str; 3] = ["single", "copied", "alone"];

struct Planned {
    fault: Fault,
    node: usize,
    heal_round: usize,
}

fn site_step(command: &str) -> Step {
    Step::new("fra", NO_TENANT, command)
}

fn is_allowed(fault: Fault, node: usize, planned: &[Planned]) -> bool {
    // A majority of wrong clocks would shift cluster time, in which the volumes report their losses.
    let is_second_jump = fault == Fault::Host(HostFault::ClockJump) && planned.iter().any(|it| it.fault == fault);
    planned.len() < FAULTY_NODES_MAX && planned.iter().all(|it| it.node != node) && !is_second_jump
}

fn draw_change(rng: &mut SplitMix, round: usize) -> Step {
    let command = match rng.below(5) {
        0 => format!("service scale web={}", 1 + rng.below(4)),
        1 => format!("service update web -e ROUND={round}"),
        _ => format!("machine move {} --to n{}", MACHINES[rng.below(MACHINES.len())], 1 + rng.below(NODES)),
    };
    Step::new(&format!("n{}", 1 + rng.below(NODES)), "acme", &command)
}

/// The steps that follow `chaos.txt`.
pub(super) fn draw(seed: u64, rounds: usize, pause: Duration) -> Vec<Step> {
    let mut rng = SplitMix(seed);
    let mut planned: Vec<Planned> = Vec::new();
    let mut steps = Vec::new();
    for round in 0..rounds {
        // A node still counts as faulty in the round that heals it.
        planned.retain(|it| it.heal_round >= round);
        for due in planned.iter().filter(|it| it.heal_round == round) {
            steps.push(site_step(&format!("heal n{}", due.node)));
        }
        let (name, fault) = FAULTS[rng.below(FAULTS.len())];
        let node = 1 + rng.below(NODES);
        if rng.below(3) > 0 && is_allowed(fault, node, &planned) {
            planned.push(Planned { fault, node, heal_round: round + 1 + rng.below(FAULT_ROUNDS_MAX) });
            steps.push(site_step(&format!("fault {name} n{node}")));
        }
        steps.push(draw_change(&mut rng, round));
        steps.push(site_step(&format!("wait {}", pause.as_secs())));
    }
    steps.push(site_step("check"));
    steps
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::catalogue::read_table;
    use super::super::step::parse_list;
    use super::*;
    use crate::tenants::words;

    #[test]
    fn seed_determines_the_steps() {
        assert_eq!(draw(1, 50, ROUND_PAUSE), draw(1, 50, ROUND_PAUSE));
        assert_ne!(draw(1, 50, ROUND_PAUSE), draw(2, 50, ROUND_PAUSE));
    }

    #[test]
    fn every_fault_is_drawn_and_at_most_two_nodes_have_one_each() {
        let steps = draw(1, 2_000, ROUND_PAUSE);
        let mut names = BTreeSet::new();
        let mut faulty = BTreeSet::new();
        for step in &steps {
            match words(&step.command)[..] {
                ["fault", name, node] => {
                    names.insert(name);
                    assert!(faulty.insert(node) && faulty.len() <= FAULTY_NODES_MAX, "{step}");
                }
                ["heal", node] => assert!(faulty.remove(node), "{step}"),
                _ => {}
            }
        }
        assert_eq!(names.len(), FAULTS.len());
    }

    #[test]
    fn setup_creates_the_machines_that_move() {
        let steps = parse_list(&read_table("chaos.txt")).unwrap();
        for name in MACHINES {
            let command = format!("machine create {name} ");
            assert!(steps.iter().any(|step| step.command.starts_with(&command)), "{name}");
        }
    }
}
