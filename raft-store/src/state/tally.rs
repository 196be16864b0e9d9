//! Counts what each tenant has, and refuses commands by which one takes what is not its own.
//!
//! Both look at the difference between the records before and after a command, which costs what has changed. So no command can
//! forget to count, and a rollback is judged like an update.

use fabric::extension::Extensible;
use fabric::model::{Bound, MachineSpec, Name, Publish, Resources};
use fabric::rpc::Refusal;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::domains::hosts;
use super::walls::WALLS_LEVEL;
use super::{DeploymentRecord, EntryContext, State, words};
use crate::codes;
use crate::command::{
    AccessAsk, Actor, Command, CommandV1, DeployAsk, Envelope, Outcome, PolicyAsk, ServiceAsk, WallAsk,
};

/// Bytes of the records of all tenants beyond which tokens can only delete, and beyond which operators can. A new voter takes a
/// snapshot of at most 1 GiB.
const ALL_BYTES_MAX: [u64; 2] = [512 << 20, 768 << 20];
/// A record counts with at least so many bytes, since the index and gossip grow with it, too.
const LEAST_BYTES: u64 = 1 << 10;
/// The same for a machine.
const MACHINE_BYTES: u64 = 8 << 10;

/// How much a tenant has of each [`Bound`] that is counted, together with the tenants below it.
pub type Tally = [u64; Bound::COUNTED];

fn tally(bytes: usize, counts: &[(Bound, u64)]) -> Tally {
    let mut tally = Tally::default();
    tally[Bound::LedgerBytes as usize] = (bytes as u64).max(LEAST_BYTES);
    counts.iter().for_each(|(bound, count)| tally[*bound as usize] = tally[*bound as usize].max(*count));
    tally
}

fn bytes(record: &impl Extensible) -> usize {
    fabric::wire::encoded_len(record) + record.extension_frame().map_or(0, |frame| frame.len())
}

fn bytes_of_deployment(record: &DeploymentRecord) -> usize {
    let notes =
        |order: &super::DeploymentOrder| order.ending.iter().flat_map(|it| &it.notes).map(String::len).sum::<usize>();
    let orders: usize = record.orders.iter().map(|order| order.task.len() + notes(order)).sum();
    let versions: usize = record.versions.iter().map(|version| version.wishes.len()).sum();
    orders + versions + record.staged.as_ref().map_or(0, |(_, staged)| staged.len())
}

/// The records that differ, each as it was and as it is.
fn changes<'a, K: Ord, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)> {
    let differences = (!before.ptr_eq(after)).then(|| before.diff(after));
    differences.into_iter().flatten().map(|difference| match difference {
        DiffItem::Add(_, new) => (None, Some(new)),
        DiffItem::Update { old, new } => (Some(old.1), Some(new.1)),
        DiffItem::Remove(_, old) => (Some(old), None),
    })
}

/// What records that differ counted before, and what they count now, each with its tenant.
fn recounted(before: &State, after: &State) -> [Vec<(Name, Tally)>; 2] {
    let mut found: [Vec<(Name, Tally)>; 2] = Default::default();
    macro_rules! count {
        ($($($field:tt).+: |$it:ident| $tenant:expr, $tally:expr;)*) => {$(
            for (old, new) in changes(&before.$($field).+, &after.$($field).+) {
                for (side, record) in [old, new].into_iter().enumerate() {
                    found[side].extend(record.and_then(|$it| Some((Option::<&Name>::from($tenant)?.clone(), $tally))));
                }
            }
        )*};
    }
    count! {
        machines.0: |it| &it.tenant, tally(bytes(&**it), &[
            (Bound::LedgerBytes, MACHINE_BYTES),
            (Bound::Processes, it.spec.resources.pids_max.into()),
            (Bound::Addresses, it.interfaces.iter().map(|interface| interface.addresses.len() as u64).sum()),
        ]);
        services: |it| &it.tenant, tally(bytes(it), &[(Bound::Services, 1)]);
        networks: |it| &it.tenant, tally(fabric::wire::encoded_len(it), &[(Bound::Networks, 1)]);
        images: |it| &it.tenant, tally(bytes(it), &[(Bound::Images, 1), (Bound::ImageBytes, it.size_bytes.min(1 << 48))]);
        volumes: |it| &it.tenant, tally(bytes(it), &[(Bound::VolumeCount, (!it.deleted).into())]);
        volume_origins: |it| &it.tenant, tally(it.bytes(), &[]);
        secrets: |it| &it.tenant, tally(fabric::wire::encoded_len(&**it), &[(Bound::Secrets, 1)]);
        certificates: |it| &it.tenant, tally(fabric::wire::encoded_len(&**it), &[(Bound::Certificates, 1)]);
        deployments: |it| &it.key.tenant, tally(bytes_of_deployment(it), &[(Bound::Projects, (!it.versions.is_empty() || it.running().is_some()).into())]);
        domains: |it| &it.tenant, tally(0, &[(Bound::Domains, 1)]);
        policies: |it| &it.key.tenant, tally(fabric::wire::encoded_len(&**it), &[]);
        members: |it| &it.tenant, tally(0, &[]);
        api_tokens: |it| &it.tenant, tally(0, &[]);
        tenants: |it| &it.parent, tally(0, &[(Bound::Tenants, 1)]);
    }
    found
}

/// Whether a client takes more by a command. What nodes report, and what stops or deletes, is never refused for a limit.
fn takes(command: &Command) -> bool {
    use CommandV1::*;
    match command {
        CreateMachine { .. }
        | UpdateMachine { .. }
        | UpdateLabels { .. }
        | SetMachineFirewall { .. }
        | PutImage { .. }
        | PutPulledImage { .. }
        | CreateNetwork { .. }
        | SetNetworkFirewall { .. }
        | CreateTenant { .. } => true,
        Service { ask, .. } => matches!(**ask, ServiceAsk::Create(_) | ServiceAsk::Change { .. }),
        Volume(asked) => asked.named().is_some() && command.verb() != "delete-volume",
        Secret(_) => command.verb() == "set-secret",
        Door { .. } => matches!(command.verb(), "put-certificate" | "order-certificate"),
        Access(ask) => matches!(**ask, AccessAsk::PutMember { .. } | AccessAsk::CreateToken(_)),
        Deploy(deploy) => match &deploy.ask {
            DeployAsk::Begin(order) => !order.removes,
            ask => matches!(ask, DeployAsk::Stage { .. }),
        },
        Policy(ask) => matches!(**ask, PolicyAsk::Put { .. } | PolicyAsk::Attach { .. }),
        Wall(ask) => matches!(**ask, WallAsk::Create { .. } | WallAsk::Claim { .. }),
        _ => false,
    }
}

/// Refuses a token that gives a machine devices or capabilities, or changes what runs beside them.
fn check_privileges(old: Option<(&MachineSpec, bool)>, new: &MachineSpec) -> Result<(), Refusal> {
    let runs = |spec: &MachineSpec| {
        let mut spec = MachineSpec { resources: Resources::default(), labels: Default::default(), ..spec.clone() };
        spec.options.history = Default::default();
        spec
    };
    if !new.options.is_privileged() || old.is_some_and(|(old, is_same_image)| is_same_image && runs(old) == runs(new)) {
        return Ok(());
    }
    let words = "only operators decide what runs with devices or further capabilities";
    Err(Refusal::new(codes::DENIED, words).hint("leave out devices and cap_add, or ask an operator"))
}

impl State {
    /// Executes a command, counts what it has changed, and undoes it if it has taken too much.
    pub(super) fn execute_within_walls(
        &mut self,
        entry: &EntryContext,
        envelope: &Envelope,
    ) -> Result<Outcome, Refusal> {
        let Envelope { actor, command, .. } = envelope;
        let is_judged = self.settings.feature_level >= WALLS_LEVEL && takes(command);
        // A service that scales itself is no API token, and goes on as before there were walls.
        let token = actor.tenant.as_ref().filter(|_| !actor.subject.starts_with("service "));
        if is_judged {
            self.check_all_bytes(actor)?;
        }
        let may_fail = is_judged && (token.is_some() || !self.walls.is_empty() || !self.domains.is_empty());
        // While a copy has the index, each change of it copies a part.
        let before = if may_fail { self.clone() } else { self.records() };
        let result = self.execute(entry, command, actor);
        let grown = self.count(&before);
        if may_fail && result.is_ok() {
            let judged =
                self.check_owners(&before, token.is_some()).and_then(|()| self.check_limits(&before, &grown, token));
            judged.inspect_err(|_| *self = before)?;
        }
        result
    }

    /// Brings the index up to date with what has changed since `before`. Returns the tenants whose records are new or changed.
    pub(super) fn count(&mut self, before: &State) -> Vec<Name> {
        let [old, new] = recounted(before, self);
        for (is_new, (tenant, tally)) in old.iter().map(|it| (false, it)).chain(new.iter().map(|it| (true, it))) {
            let step = if is_new { u64::saturating_add } else { u64::saturating_sub };
            self.index.all_bytes = step(self.index.all_bytes, tally[Bound::LedgerBytes as usize]);
            for name in if is_new { self.lineage(tenant) } else { before.lineage(tenant) } {
                let had = self.tally(&name);
                match std::array::from_fn(|at| step(had[at], tally[at])) {
                    sum if sum == Tally::default() => _ = self.index.tallies.remove(&name),
                    sum => _ = self.index.tallies.insert(name, sum),
                }
            }
        }
        if !self.walls.ptr_eq(&before.walls) {
            let nodes =
                self.walls.values().flat_map(|walls| walls.nodes.iter().map(|node| (*node, walls.tenant.clone())));
            self.index.dedicated = nodes.collect();
        }
        new.into_iter().map(|(tenant, _)| tenant).collect()
    }

    /// What a tenant has, together with those below it.
    pub fn tally(&self, tenant: &Name) -> Tally {
        self.index.tallies.get(tenant).copied().unwrap_or_default()
    }

    fn check_all_bytes(&self, actor: &Actor) -> Result<(), Refusal> {
        if self.index.all_bytes < ALL_BYTES_MAX[usize::from(actor.tenant.is_none())] {
            return Ok(());
        }
        Err(Refusal::new(codes::LIMIT, "the ledger is full: only deletions are accepted")
            .hint("delete what is not needed"))
    }

    fn check_limits(&self, before: &State, changed: &[Name], token: Option<&Name>) -> Result<(), Refusal> {
        for name in changed.iter().flat_map(|tenant| self.lineage(tenant)) {
            let by_token = token.is_some_and(|token| self.is_within(&name, token));
            self.check_tally(&name, (before.tally(&name), self.tally(&name)), by_token)?;
        }
        Ok(())
    }

    /// Refuses a count that grows above its limit. One that is above it already may stay.
    fn check_tally(&self, tenant: &Name, (had, has): (Tally, Tally), by_token: bool) -> Result<(), Refusal> {
        for (at, (bound, name, _)) in Bound::ALL.into_iter().enumerate().take(Bound::COUNTED) {
            let Some(most) = self.limit_of(tenant, bound, by_token).filter(|most| has[at] > had[at].max(*most)) else {
                continue;
            };
            let shown = |count: u64| if bound.is_of_bytes() { words::bytes(count, true) } else { count.to_string() };
            let words =
                format!("the quota of tenant {tenant} is exceeded: {} of {} {name}", shown(has[at]), shown(most));
            let hint = format!("delete some, or have the limit raised: smartnode tenant update NAME --limit {name}=N");
            return Err(Refusal::new(codes::QUOTA, words).field(name, shown(has[at])).hint(hint));
        }
        Ok(())
    }

    /// Refuses one more machine of a tenant whose limits are reached. Caretakers make those of services, and are not judged
    /// afterwards.
    pub(super) fn check_next_machine(&self, tenant: &Name, spec: &MachineSpec) -> Result<(), Refusal> {
        let (processes, addresses) = (spec.resources.pids_max.into(), spec.networks.len() as u64);
        let more = tally(
            0,
            &[(Bound::LedgerBytes, MACHINE_BYTES), (Bound::Processes, processes), (Bound::Addresses, addresses)],
        );
        for name in self.lineage(tenant).iter().filter(|name| self.walls.contains_key(*name)) {
            let had = self.tally(name);
            self.check_tally(name, (had, std::array::from_fn(|at| had[at].saturating_add(more[at]))), false)?;
        }
        Ok(())
    }

    /// Refuses ports, domains and privileges that machines and services have gained since `before`, unless they may have them.
    fn check_owners(&self, before: &State, by_token: bool) -> Result<(), Refusal> {
        let machines = changes(&before.machines.0, &self.machines.0).filter_map(|(old, new)| {
            new.map(|new| (&new.tenant, old.map(|old| (&old.spec, old.image == new.image)), &new.spec))
        });
        let services = changes(&before.services, &self.services).filter_map(|(old, new)| {
            new.map(|new| (&new.tenant, old.map(|old| (&old.spec.machine, old.image == new.image)), &new.spec.machine))
        });
        for (tenant, old, new) in machines.chain(services) {
            if by_token {
                check_privileges(old, new)?;
            }
            let place = |port: Publish| (port.ip, port.host_port);
            let had = |port: Publish| old.is_some_and(|(old, _)| old.ports().any(|(_, had)| place(had) == place(port)));
            for (_, port) in new.ports().filter(|(_, port)| !had(*port)) {
                self.check_port_owner(tenant, &port, by_token)?;
            }
            let had: Vec<String> = old.into_iter().flat_map(|(old, _)| hosts(&old.options.domains)).collect();
            for host in hosts(&new.options.domains).filter(|host| !had.contains(host)) {
                self.check_domain_owner(tenant, &host, by_token)?;
            }
        }
        Ok(())
    }
}
