//! Gives each binding of a new version its store. Pure. Data is never moved or merged.

#[cfg(test)]
mod tests;

use fabric::Code;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;

use crate::app::store_record::{DEFAULTS, Identity, Kind, Record, Store};

/// Another app of the tenant, which may have been deleted.
#[derive(Debug, Clone, Default)]
pub(crate) struct Other {
    pub app: String,
    /// The name in its wrangler file.
    pub project: Option<String>,
    pub record: Record,
    pub is_deployed: bool,
    /// The key to the stores on its volume. `None` if nothing serves them.
    pub key: Option<String>,
    /// The revision of the image that has the record.
    pub revision: u64,
}

pub(crate) struct Input<'a> {
    pub app: &'a str,
    /// One store for each binding and consumer, as [`Store::of`] returns it, with its identity.
    pub declared: &'a [Store],
    /// Each consumed queue that has a dead-letter queue, with that queue.
    pub dead_letters: &'a [(String, String)],
    pub others: &'a [Other],
    /// The bindings whose data the user has agreed to leave.
    pub unbind: &'a [String],
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub record: Record,
    /// The stores that start empty.
    pub created: Vec<Store>,
    pub notes: Vec<String>,
}

struct Planner<'a> {
    input: &'a Input<'a>,
    earlier: Record,
    /// The stores that the new version binds.
    bound: Vec<Store>,
    created: Vec<Store>,
}

/// Whether an earlier version used `store` in place of the `declared` one. A bucket's name is in the wrangler file.
fn was_bound_as(store: &Store, declared: &Store) -> bool {
    let has_binding = declared.bindings.iter().any(|binding| store.bindings.contains(binding));
    store.kind == declared.kind && if store.kind == Kind::R2 { store.name == declared.name } else { has_binding }
}

fn is_same(store: &Store, declared: &Store) -> bool {
    store.kind == declared.kind && store.identity.matches(&declared.identity)
}

impl Input<'_> {
    /// The stores of other apps that have the identity of `declared`, each with the app that records it.
    fn shared<'a>(&'a self, declared: &'a Store) -> impl Iterator<Item = (&'a Other, Store)> {
        self.others.iter().filter(|other| !other.record.is_private).flat_map(move |other| {
            let stores = other.record.stores.iter().filter(move |store| is_same(store, declared));
            stores.map(move |store| (other, store.seen_by(self.app, &other.app)))
        })
    }

    fn is_served(&self, store: &Store) -> bool {
        let serves = |home: &String| self.others.iter().any(|other| other.app == *home && other.key.is_some());
        store.kind == Kind::Kv || store.home.as_ref().is_none_or(serves)
    }

    /// The other deployed apps that bind a store.
    fn users(&self, store: &Store) -> Vec<&str> {
        let binds = |other: &&Other| other.record.bound().any(|it| it.seen_by(self.app, &other.app).is_at(store));
        self.others.iter().filter(|other| other.is_deployed).filter(binds).map(|other| other.app.as_str()).collect()
    }
}

impl Planner<'_> {
    fn bind(&mut self, store: Store, declared: &Store) {
        let at = self.bound.iter().position(|it| it.is_at(&store)).unwrap_or_else(|| {
            self.bound.push(Store {
                bindings: vec![],
                is_unbound: false,
                is_consumed: false,
                is_on_s3: false,
                ..store
            });
            self.bound.len() - 1
        });
        let store = &mut self.bound[at];
        store.bindings.extend(declared.bindings.iter().cloned());
        store.is_consumed |= declared.is_consumed;
        store.is_on_s3 |= declared.is_on_s3;
        let Identity { id, label } = declared.identity.clone();
        store.identity = Identity { id: id.or(store.identity.id.take()), label: label.or(store.identity.label.take()) };
    }

    /// Adds a store to this app, under a name that none of its stores has had.
    fn create(&mut self, declared: &Store) {
        let (mut store, mut number) = (declared.clone(), 1);
        let is_taken = |store: &Store| self.earlier.stores.iter().chain(&self.bound).any(|it| it.is_at(store));
        while matches!(store.kind, Kind::Kv | Kind::D1) && is_taken(&store) {
            number += 1;
            store.name = format!("{}-{number}", declared.name);
        }
        if !is_taken(&store) {
            self.created.push(store.clone());
        }
        self.bind(store, declared);
    }

    /// Lets a binding that the user names leave its own store for another app's store with the same identity.
    fn release(&mut self, declared: &Store) {
        let is_named = declared.bindings.iter().any(|binding| self.input.unbind.contains(binding));
        if is_named && self.input.shared(declared).any(|(_, store)| store.home.is_some()) {
            let own = self.earlier.stores.iter_mut().filter(|store| store.home.is_none());
            for store in own.filter(|store| was_bound_as(store, declared) || is_same(store, declared)) {
                (store.identity, store.bindings) = Default::default();
            }
        }
    }

    /// Lets a binding that the user names leave another app's store, if the app's stores are private.
    fn leave_shared(&mut self, declared: &Store) -> bool {
        let is_named = declared.bindings.iter().any(|binding| self.input.unbind.contains(binding));
        let (count, leaves) = (self.earlier.stores.len(), is_named && self.earlier.is_private);
        self.earlier.stores.retain(|store| !(leaves && store.home.is_some() && is_same(store, declared)));
        self.earlier.stores.len() < count
    }

    /// Keeps the store that the binding had, unless its identity changed. A store without an identity adopts it,
    /// unless another of the app's own stores has it.
    fn keep(&mut self, declared: &Store) -> bool {
        let is_free = !self.earlier.stores.iter().any(|store| store.home.is_none() && is_same(store, declared));
        let adopts = |store: &Store| is_free && store.identity.text().is_none() && !store.bindings.is_empty();
        let mut stores = self.earlier.stores.iter().filter(|store| was_bound_as(store, declared));
        let found = stores.find(|store| is_same(store, declared) || adopts(store)).cloned();
        found.map(|store| self.bind(store, declared)).is_some()
    }

    fn place_identified(&mut self, declared: &Store) -> Result<()> {
        let own = self.bound.iter().chain(&self.earlier.stores).find(|store| is_same(store, declared)).cloned();
        // Each app reaches a bucket on S3 with its own settings.
        let shared = self.input.shared(declared).filter(|_| !self.earlier.is_private && !declared.is_on_s3);
        let shared = shared.min_by_key(|(other, store)| (!self.input.is_served(store), !other.is_deployed));
        match (own, shared) {
            (Some(store), _) => self.bind(store, declared),
            (None, Some((other, store))) => {
                check_available(self.input, other, &store, declared)?;
                self.bind(store, declared);
            }
            (None, None) => self.create(declared),
        }
        Ok(())
    }

    fn place_anonymous(&mut self, declared: &Store) {
        let is_free = |store: &&Store| store.kind == Kind::R2 || !self.bound.iter().any(|it| it.is_at(store));
        match self.earlier.stores.iter().filter(is_free).find(|store| was_bound_as(store, declared)).cloned() {
            Some(store) => self.bind(store, declared),
            None => self.create(declared),
        }
    }

    /// A producer follows the consumer. Otherwise a queue stays with the first app that bound it.
    fn place_queue(&mut self, declared: &Store) {
        let (input, is_queue) = (self.input, |store: &&Store| is_same(store, declared));
        let consumed = input.others.iter().filter(|other| other.is_deployed).find_map(|other| {
            let store = other.record.bound().filter(is_queue).find(|store| store.is_consumed)?;
            (!declared.is_consumed).then(|| store.seen_by(input.app, &other.app))
        });
        let shared = input.shared(declared).filter(|_| !self.earlier.is_private).map(|(_, store)| store);
        let mut known = self.earlier.stores.iter().filter(is_queue).cloned().chain(shared);
        let found = self.bound.iter().find(is_queue).cloned().or(consumed);
        let found = found.or_else(|| known.find(|store| input.is_served(store)));
        drop(known);
        match found {
            Some(store) => self.bind(store, declared),
            None => self.create(declared),
        }
    }

    /// A failed message moves within one file, so a dead-letter queue is on the volume of its source.
    fn place_dead_letters(&mut self, source: &Store) {
        let mut name = &source.name;
        while let Some((_, target)) = self.input.dead_letters.iter().find(|(from, _)| from == name) {
            let find = |name: &String| self.bound.iter().find(|it| it.kind == Kind::Queue && it.name == *name);
            let (Some(source), None) = (find(name), find(target)) else { return };
            let identity = Identity { id: Some(target.clone()), label: None };
            let (home, target_name) = (source.home.clone(), target.clone());
            self.bound.push(Store { kind: Kind::Queue, home, name: target_name, identity, ..Store::default() });
            name = target;
        }
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for store in self.bound.iter().filter(|store| !store.is_on_s3) {
            let (subject, users) = (store.describe(), self.input.users(store).join(", "));
            let shared = self.input.shared(store).filter(|(other, _)| other.is_deployed && !self.earlier.is_private);
            let own = self.bound.iter().filter(|it| is_same(it, store)).cloned();
            let twin = shared.map(|(_, it)| it).chain(own).find(|it| it.kind != Kind::Queue && !it.is_at(store));
            notes.extend(match (&store.home, users.is_empty()) {
                (Some(home), _) => Some(format!("{subject} is shared: its data is in app {home}")),
                (None, false) => Some(format!("{subject} is shared with {users}")),
                (None, true) => None,
            });
            notes.extend(twin.map(|twin| {
                let (noun, app) = (twin.kind.noun(), twin.home.as_deref().unwrap_or(self.input.app));
                format!(
                    "warning: {subject} is not merged with the {noun} {} of app {app}, which has the same id",
                    twin.name
                )
            }));
        }
        notes
    }

    /// Keeps the app's earlier stores, so that their data returns with their identity or binding.
    fn finish(self) -> Plan {
        let (notes, mut stores) = (self.notes(), self.bound);
        for mut store in self.earlier.stores.into_iter().filter(|store| store.home.is_none()) {
            let is_replaced = |it: &Store| it.is_at(&store) || (it.kind == Kind::Queue && is_same(it, &store));
            if !stores.iter().any(is_replaced) {
                store
                    .bindings
                    .retain(|name| !stores.iter().any(|it| it.kind == store.kind && it.bindings.contains(name)));
                stores.push(Store { is_unbound: true, is_consumed: false, ..store });
            }
        }
        Plan { record: Record { stores, is_private: self.earlier.is_private }, created: self.created, notes }
    }
}

fn check_available(input: &Input<'_>, other: &Other, store: &Store, declared: &Store) -> Result<()> {
    let (subject, home) = (declared.describe(), store.home.as_deref().unwrap_or(input.app));
    let binding = declared.bindings.join("");
    let (problem, hint) = if store.is_on_s3 {
        (format!("is on an S3 server in app {}", other.app), format!("set R2_{binding}_S3_URL and its credentials"))
    } else if input.is_served(store) {
        return Ok(());
    } else if input.others.iter().any(|other| other.app == home && other.is_deployed) {
        (format!("is in app {home}, which does not serve it"), format!("deploy {home} with --engine workerd"))
    } else {
        (format!("is on the volume of app {home}, which is not deployed"), format!("deploy {home} first"))
    };
    let hint = format!("{hint}; to start with an empty {}, pass --private-stores", store.kind.noun());
    Err(Failure::new(Code::Conflict, format!("{subject} {problem}")).hint(hint))
}

/// Keeps two apps of one `project` from sharing their stores, since one of them is usually a test copy. Applies to the
/// app's first version with ids, and returns a note. The app that has the project's name stays open to other apps.
pub(crate) fn separate_namesakes(
    (app, project): (&str, &str),
    declared: &[Store],
    earlier: &mut Record,
    others: &mut [Other],
) -> Option<String> {
    let has_id = |store: &&Store| store.kind != Kind::Queue && store.identity.text().is_some();
    if earlier.is_private || earlier.stores.iter().any(|store| has_id(&store)) {
        return None;
    }
    let is_declared = |store: &Store| declared.iter().any(|it| is_same(store, it));
    let mut names = Vec::new();
    for other in others.iter_mut().filter(|other| other.is_deployed && other.project.as_deref() == Some(project)) {
        if !other.record.is_private && other.record.bound().filter(has_id).any(is_declared) {
            other.record.is_private = true;
            names.push(other.app.clone());
        }
    }
    let other = names.first()?;
    earlier.is_private = app != project;
    Some(format!(
        "app {other} is from the same project, so the two apps have separate stores; to share one, pass \
         --private-stores=false --unbind BINDING"
    ))
}

/// Plans the record of a new version from the app's `earlier` one.
pub(crate) fn plan(input: &Input<'_>, earlier: Record) -> Result<Plan> {
    let mut planner = Planner { input, earlier, bound: Vec::new(), created: Vec::new() };
    let (mut queues, stores): (Vec<&Store>, Vec<&Store>) = input.declared.iter().partition(|it| it.kind == Kind::Queue);
    let (mut identified, anonymous): (Vec<&Store>, Vec<&Store>) =
        stores.into_iter().partition(|it| it.identity.text().is_some());
    for declared in input.declared {
        if !planner.leave_shared(declared) && declared.kind != Kind::Queue && declared.identity.text().is_some() {
            planner.release(declared);
        }
    }
    identified.retain(|declared| !planner.keep(declared));
    identified.into_iter().try_for_each(|declared| planner.place_identified(declared))?;
    anonymous.into_iter().for_each(|declared| planner.place_anonymous(declared));
    queues.sort_by_key(|it| (!it.is_consumed, input.dead_letters.iter().any(|(_, target)| *target == it.name)));
    for declared in queues {
        planner.place_queue(declared);
        planner.place_dead_letters(declared);
    }
    Ok(planner.finish())
}

/// The stores that the `running` version binds, and that no app would bind afterwards. Queues are left out, since
/// their messages expire.
pub(crate) fn unbound<'a>(input: &Input<'_>, running: &'a Record, plan: &Plan, has_default_kv: bool) -> Vec<&'a Store> {
    // `env.KV` and `env.DB` remain after their binding is renamed. Without earlier ids, a new store is the only sign.
    let has_no_ids = running.stores.iter().all(|it| it.kind == Kind::Queue || it.identity.text().is_none());
    let may_be_renamed = |store: &Store| {
        let is_new = |it: &Store| it.kind == store.kind && it.identity.text().is_some();
        let has_new = plan.record.bound().any(|it| is_new(it) && !running.stores.iter().any(|old| old.is_at(it)));
        has_no_ids && has_new && store.identity.text().is_none() && DEFAULTS.contains(&(store.kind, &store.name))
    };
    let is_default = |it: &Store| has_default_kv && it.home.is_none() && (it.kind, it.name.as_str()) == DEFAULTS[0];
    let stays = |store: &Store| match plan.record.bound().find(|it| it.is_at(store)) {
        Some(bound) => !may_be_renamed(bound),
        None => is_default(store) && !may_be_renamed(store),
    };
    let is_named = |store: &Store| store.bindings.iter().any(|binding| input.unbind.contains(binding));
    let left = running.bound().filter(|store| store.kind != Kind::Queue && !store.is_on_s3);
    left.filter(|store| !stays(store) && !is_named(store) && input.users(store).is_empty()).collect()
}

/// The first store that the plan creates although one of the `others` has it.
pub(crate) fn find_duplicate<'a>(created: &'a [Store], others: &'a [Other]) -> Option<(&'a Store, &'a str)> {
    created.iter().filter(|store| !store.is_on_s3).find_map(|store| {
        let owns = |it: &Store| it.home.is_none() && is_same(it, store);
        let other = others.iter().find(|other| !other.record.is_private && other.record.bound().any(owns))?;
        Some((store, other.app.as_str()))
    })
}
