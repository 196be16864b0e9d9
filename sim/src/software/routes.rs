//! Nodes race to create services whose routes conflict. The services have no replicas, and use the tenant and image of
//! the [constrained service](super::constraints).

use std::time::Duration;

use fabric::model::{MachineSpec, ServiceSpec, ServiceSpecUpdate};
use raft_store::command::{Actor, Command, ServiceCommand};
use raft_store::ledger::Ledger;
use raft_store::state::State;

use crate::actor::Boot;
use crate::software::budget::Budget;
use crate::software::roster::Roster;

/// The two routes of each pair conflict.
const RIVALS: [[&str; 2]; 3] = [
    ["shop.example sticky compress", "shop.example protocol=h2c timeout=5m bearer open=/hooks"],
    ["www.blog.example redirect=blog.example", "blog.example redirect=www.blog.example"],
    [
        "wiki.example/caf%C3%A9 allow=10.0.0.0/8 rate=5/s burst=9 max-body=1M buffer source=loopback",
        "wiki.example/caf%C3%A9 forward-auth=http://shop.example/auth keep-alive=off allow-http access-log=off",
    ],
];
const INTERVAL: Duration = Duration::from_secs(1);

/// `None` while the image is missing, or if the service exists.
fn create_service(state: &State, pair: usize, side: usize) -> Option<Command> {
    let (tenant, image) = state.images.keys().find(|(tenant, _)| super::constraints::owns(tenant))?.clone();
    let name = format!("route{pair}x{side}").parse().ok().filter(|name| state.service(&tenant, name).is_none())?;
    let mut machine = MachineSpec::new(image);
    machine.options.domains = vec![RIVALS[pair][side].to_owned()];
    let spec = ServiceSpec { replicas: 0, ..ServiceSpec::new(machine) };
    let command = Box::new(ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })));
    Some(Command::Service { tenant, name, command })
}

/// Sends one command per pair from this node, unless the fault-free phase begins first.
pub async fn run(boot: &Boot, ledger: &Ledger, budget: &Budget, roster: &Roster) {
    let (me, mut pair) = (ledger.node(), 0);
    while pair < RIVALS.len() && boot.recorder.world_us() < boot.calm_us {
        let first = usize::from(me.0[pair] % 2);
        let command =
            ledger.read(|state| create_service(state, pair, first).or_else(|| create_service(state, pair, 1 - first)));
        if let Some(command) = command.filter(|_| budget.try_spend()) {
            let operator = Actor { subject: "root".to_owned(), ..Actor::system(me) };
            let result = ledger.write(operator, None, command).await.map(|applied| applied.index);
            boot.recorder.event(format_args!("route pair {pair}: {result:?}"));
            if result.is_ok() {
                roster.record_coverage("route-options");
            }
            pair += 1;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
