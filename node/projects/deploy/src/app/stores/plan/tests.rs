use super::*;

/// Parses words such as `d1:DB=id`, `d1:DB=~label`, `kv:CACHE`, `queue:JOBS=jobs` and `consumer:jobs=jobs`.
fn declare(text: &str) -> Vec<Store> {
    let parse = |word: &str| {
        let (kind, rest) = word.split_once(':').unwrap();
        let (name, id) = rest.split_once('=').map_or((rest, None), |(name, id)| (name, Some(id.to_owned())));
        let kind = if kind == "consumer" { "queue-consumer" } else { kind };
        let binding = serde_json::json!({ "name": name, "kind": kind, "target": id });
        let (id, label) = id.as_deref().map_or(("", ""), |id| id.split_once('~').unwrap_or((id, "")));
        let [id, label] = [id, label].map(|text| Some(text.to_owned()).filter(|text| !text.is_empty()));
        Store { identity: Identity { id, label }, ..Store::of(&serde_json::from_value(binding).unwrap()).unwrap() }
    };
    text.split_whitespace().map(parse).collect()
}

#[derive(Default)]
struct Tenant {
    apps: Vec<Other>,
    dead_letters: Vec<(String, String)>,
    unbind: Vec<String>,
    notes: String,
}

impl Tenant {
    /// Returns the `HOME/NAME` of each declared store, followed by the stores that the deployment leaves unbound.
    fn try_deploy(&mut self, app: &str, text: &str) -> Result<String> {
        let (own, others): (Vec<Other>, Vec<Other>) = self.apps.iter().cloned().partition(|other| other.app == app);
        let (earlier, declared) = (own.into_iter().next().unwrap_or_default().record, declare(text));
        let (dead_letters, unbind) = (&self.dead_letters, &self.unbind);
        let input = Input { app, declared: &declared, dead_letters, others: &others, unbind };
        let plan = plan(&input, earlier.clone())?;
        let place = |declared: &Store| {
            let is_match = |it: &&Store| match declared.bindings.first() {
                Some(binding) => it.bindings.contains(binding),
                None => it.is_consumed && it.name == declared.name,
            };
            let store = plan.record.bound().find(is_match).unwrap();
            format!("{}/{}", store.home.as_deref().unwrap_or(app), store.name)
        };
        let left = unbound(&input, &earlier, &plan, true).into_iter().map(|store| format!("-{}", store.name));
        let result = Vec::from_iter(declared.iter().map(place).chain(left)).join(" ");
        let own = Other {
            app: app.into(),
            record: plan.record,
            is_deployed: true,
            key: Some("key".into()),
            ..Other::default()
        };
        (self.apps, self.notes) = ([others, vec![own]].concat(), plan.notes.join("\n"));
        Ok(result)
    }

    fn deploy(&mut self, app: &str, text: &str) -> String {
        self.try_deploy(app, text).unwrap()
    }

    fn app(&mut self, app: &str) -> &mut Other {
        self.apps.iter_mut().find(|other| other.app == app).unwrap()
    }
}

#[test]
fn data_follows_the_id() {
    let mut tenant = Tenant::default();
    assert_eq!(tenant.deploy("a", "d1:DB=x d1:LOGS=y kv:A=k kv:B=k"), "a/DB a/LOGS a/A a/A");
    assert_eq!(tenant.deploy("a", "d1:LOGS=x d1:DB=y kv:C=k"), "a/DB a/LOGS a/A");
    assert_eq!(tenant.deploy("a", "d1:MAIN=x d1:DB=z kv:C=k"), "a/DB a/DB-2 a/A -LOGS");
    assert_eq!(tenant.deploy("a", "d1:MAIN=x d1:DB=z d1:OLD=y kv:C=k kv:A"), "a/DB a/DB-2 a/LOGS a/A a/A-2");
    let links = tenant.app("a").record.kv_links("a");
    assert_eq!(serde_json::json!(links), serde_json::json!({ "A": "a/A-2", "C": "a/A" }));
}

#[test]
fn id_finds_its_data_after_a_rename_by_a_client_without_ids() {
    let mut tenant = Tenant::default();
    tenant.deploy("a", "d1:DB=x");
    assert_eq!(tenant.deploy("a", "d1:DB d1:MAIN"), "a/DB a/MAIN");
    assert_eq!(tenant.deploy("a", "d1:MAIN=x"), "a/DB -MAIN");
}

#[test]
fn database_name_identifies_until_there_is_an_id() {
    let mut tenant = Tenant::default();
    assert_eq!(tenant.deploy("a", "d1:DB=~shop"), "a/DB");
    assert_eq!(tenant.deploy("a", "d1:MAIN=x~shop"), "a/DB");
    assert_eq!(tenant.deploy("b", "d1:DB=~shop d1:OTHER=y~shop"), "a/DB b/OTHER");
}

#[test]
fn apps_share_stores_with_an_identity() {
    let mut tenant = Tenant::default();
    tenant.deploy("a", "d1:DB=x kv:KV=k r2:FILES=files kv:OWN");
    assert_eq!(tenant.deploy("b", "d1:MAIN=x kv:C=k r2:F=files kv:OWN kv:X=x"), "a/DB a/KV a/files b/OWN b/X");
    assert!(tenant.notes.starts_with("database x (env.MAIN) is shared: its data is in app a"), "{}", tenant.notes);
    assert_eq!(tenant.deploy("a", "kv:KV=k kv:OWN"), "a/KV a/OWN", "app b still binds the others");
    assert_eq!(tenant.deploy("b", "d1:MAIN kv:OWN kv:X=x"), "a/DB b/OWN b/X -files", "a client without ids");
}

#[test]
fn shared_queues_are_reported() {
    let mut tenant = Tenant::default();
    tenant.deploy("a", "consumer:jobs=jobs");
    assert_eq!(tenant.notes, "");
    tenant.deploy("b", "queue:JOBS=jobs");
    assert_eq!(tenant.notes, "queue jobs (env.JOBS) is shared: its data is in app a");
    tenant.deploy("a", "consumer:jobs=jobs");
    assert_eq!(tenant.notes, "queue jobs is shared with b");
}

#[test]
fn existing_stores_adopt_their_id_and_are_not_merged() {
    let mut tenant = Tenant::default();
    tenant.deploy("a", "d1:DB kv:B kv:C");
    tenant.deploy("b", "d1:DB");
    assert_eq!(tenant.deploy("a", "d1:DB=x kv:A=k kv:B=k kv:C=k"), "a/DB a/B a/B a/C");
    assert_eq!(tenant.deploy("b", "d1:DB=x"), "b/DB");
    assert!(tenant.notes.contains("is not merged with the database DB of app a"), "{}", tenant.notes);
    tenant.unbind = vec!["DB".into()];
    assert_eq!([tenant.deploy("b", "d1:DB=x"), tenant.deploy("b", "d1:DB=x")], ["a/DB", "a/DB"]);
}

#[test]
fn deployment_after_a_rollback_keeps_the_running_stores() {
    let mut tenant = Tenant::default();
    tenant.deploy("a", "d1:DB=x");
    tenant.deploy("b", "d1:DB");
    let running = tenant.app("b").record.clone();
    tenant.unbind = vec!["DB".into()];
    assert_eq!(tenant.deploy("b", "d1:DB=x"), "a/DB");
    tenant.unbind.clear();
    tenant.app("b").record.follow(&running);
    assert_eq!(tenant.deploy("b", "d1:DB=x"), "b/DB");
}

#[test]
fn rename_before_the_first_id_is_reported_despite_the_default_binding() {
    let mut tenant = Tenant::default();
    tenant.deploy("a", "d1:DB kv:KV");
    assert_eq!(tenant.deploy("a", "d1:MAIN=x d1:DB kv:KV=k kv:NEW=n"), "a/MAIN a/DB a/KV a/NEW -DB");
    for (app, expected) in [("b", "b/DB"), ("c", "c/CACHE -KV")] {
        tenant.deploy(app, "kv:KV");
        assert_eq!(tenant.deploy(app, if app == "b" { "d1:DB" } else { "kv:CACHE=c" }), expected);
    }
}

#[test]
fn private_stores_are_not_shared_in_either_direction() {
    let mut tenant = Tenant::default();
    tenant.deploy("a", "d1:DB=x");
    tenant.deploy("test", "");
    tenant.app("test").record.is_private = true;
    assert_eq!(tenant.deploy("test", "d1:DB=x kv:C=k"), "test/DB test/C");
    assert_eq!((tenant.deploy("a", "d1:DB=x kv:C=k").as_str(), tenant.notes.as_str()), ("a/DB a/C", ""));
}

#[test]
fn private_app_leaves_the_shared_stores_that_it_names() {
    let (mut tenant, bindings) = (Tenant::default(), "d1:DB=x r2:F=files queue:Q=jobs");
    tenant.deploy("a", bindings);
    tenant.deploy("b", bindings);
    tenant.unbind = vec!["DB".into(), "Q".into()];
    assert_eq!(tenant.deploy("b", bindings), "a/DB a/files a/jobs");
    tenant.app("b").record.is_private = true;
    assert_eq!(tenant.deploy("b", bindings), "b/DB a/files b/jobs");
}

#[test]
fn apps_of_one_project_are_separate_in_either_order() {
    for (first, second, is_private) in [("shop", "test", true), ("test", "shop", false)] {
        let (mut tenant, declared, mut earlier) = (Tenant::default(), declare("d1:DB=x"), Record::default());
        tenant.deploy(first, "d1:DB=x");
        tenant.app(first).project = Some("shop".into());
        assert_eq!(separate_namesakes((second, "blog"), &declared, &mut earlier, &mut tenant.apps), None);
        assert!(separate_namesakes((second, "shop"), &declared, &mut earlier, &mut tenant.apps).is_some());
        assert_eq!((earlier.is_private, tenant.deploy(second, "d1:DB=x")), (is_private, format!("{second}/DB")));
    }
}

#[test]
fn store_that_nothing_serves_is_refused() {
    let mut tenant = Tenant::default();
    tenant.deploy("a", "d1:DB=x kv:C=k queue:Q=jobs");
    (tenant.app("a").key, tenant.app("a").is_deployed) = (None, false);
    assert!(tenant.try_deploy("b", "d1:DB=x").unwrap_err().refusal.message.ends_with("a, which is not deployed"));
    assert_eq!(tenant.deploy("b", "kv:C=k consumer:jobs=jobs"), "a/C b/jobs");
}

#[test]
fn queue_and_its_dead_letters_stay_with_the_first_app() {
    let mut tenant = Tenant::default();
    assert_eq!(tenant.deploy("web", "queue:Q=jobs"), "web/jobs");
    tenant.dead_letters = vec![("jobs".into(), "dead".into())];
    assert_eq!(tenant.deploy("mailer", "queue:D=dead consumer:jobs=jobs"), "web/dead web/jobs");
    tenant.dead_letters.clear();
    assert_eq!(tenant.deploy("audit", "consumer:dead=dead queue:Q=jobs"), "web/dead web/jobs");
    assert_eq!(tenant.deploy("web", "queue:Q=jobs"), "web/jobs");
}

#[test]
fn producer_follows_a_consumer_that_could_not_use_its_queue() {
    let mut tenant = Tenant::default();
    tenant.deploy("web", "queue:Q=jobs");
    tenant.app("web").key = None;
    assert_eq!(tenant.deploy("mailer", "consumer:jobs=jobs"), "mailer/jobs");
    tenant.app("mailer").key = None;
    assert_eq!(tenant.deploy("web", "queue:Q=jobs"), "mailer/jobs");
}

#[test]
fn store_that_two_deployments_create_is_found() {
    let mut tenant = Tenant::default();
    tenant.deploy("a", "d1:DB=x kv:OWN");
    assert_eq!(find_duplicate(&declare("kv:OWN d1:MAIN=x"), &tenant.apps).unwrap().1, "a");
    assert!(find_duplicate(&declare("kv:OWN d1:DB=y"), &tenant.apps).is_none());
}
