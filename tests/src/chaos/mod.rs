//! Chaos testing on real processes: a seed determines a fault schedule, while clients write, move, scale, update and
//! read. Afterwards the cluster must converge and its guarantees must have held. Run with `make chaos`; see
//! docs/development/simulator.md.

mod checks;
mod clients;
pub mod guests;
pub mod hosts;
pub mod namespaces;
pub mod report;
pub(crate) mod schedule;
mod workload;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use fabric::testing::deadline;

use self::clients::Clients;
use self::hosts::Hosts;
pub use self::report::Run;
use self::report::{Lane, Span};
use self::schedule::Fault;
use crate::poll;

/// Runs one seed on a formed cluster. The calling thread must be in the hosts' network.
pub fn run(hosts: &dyn Hosts, seed: u64, length: Duration) -> Run {
    let faults = schedule::generate(seed, length, hosts.fault_kinds(), hosts.slowdown());
    let clients = Clients::new(hosts);
    let checks = std::thread::scope(|scope| {
        scope.spawn(|| clients.receive_heartbeats());
        let result = catch_unwind(AssertUnwindSafe(|| {
            workload::create(hosts, clients.monitor_address());
            let events = hosts.cli(0, &["events", "-o", "name"]).ok().stdout;
            clients.start(scope, seed);
            std::thread::scope(|scope| {
                for host in 0..hosts::HOSTS {
                    // Run each host's faults sequentially, because a slow reboot may last beyond the start of its next
                    // fault.
                    let (host_faults, clients) = (faults.iter().filter(move |fault| fault.host == host), &clients);
                    scope.spawn(move || host_faults.for_each(|fault| run_fault(hosts, clients, fault)));
                }
            });
            clients.stop();
            checks::run_checks(hosts, &clients, events.lines().last().unwrap_or_default())
        }));
        clients.shut_down();
        result.unwrap_or_else(|panic| {
            let message = panic.downcast_ref::<String>().cloned().unwrap_or_else(|| "see the output".to_owned());
            vec![("the run completed", Err(message))]
        })
    });
    Run { seed, spans: clients.spans(), checks }
}

fn run_fault(hosts: &dyn Hosts, clients: &Clients<'_>, fault: &Fault) {
    let wait = |until: Duration| {
        poll::within("the fault is due", until + deadline(), || (clients.elapsed() >= until).then_some(()))
    };
    wait(fault.from);
    let from = clients.elapsed();
    hosts::inject(hosts, fault.kind, fault.host, fault.until - fault.from);
    wait(from + (fault.until - fault.from));
    hosts::heal(hosts, fault.kind, fault.host);
    clients.record(Span {
        lane: Lane::Faults { host: fault.host },
        from,
        until: clients.elapsed(),
        label: fault.kind.label().into(),
        is_bad: true,
    });
}
