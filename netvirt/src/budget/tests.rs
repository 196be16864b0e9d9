use fabric::TenantLoad;

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Budgets of a tenth of a core, on any host.
fn budgets() -> Arc<Budgets> {
    Arc::new(Budgets {
        kind: "proxy",
        allowance: Allowance::PROXY,
        state: State { cores: 2, ..State::default() }.into(),
    })
}

/// An empty name is the unrestricted account.
fn account(budgets: &Arc<Budgets>, name: &str) -> Account {
    budgets.account(name.parse().ok().as_ref())
}

fn set_active(budgets: &Budgets, tenants: &'static [&str], guaranteed_millis: u64) {
    let load = move |name: &&str| TenantLoad { tenant: name.parse().ok(), guaranteed_millis, is_active: true };
    budgets.state.lock().loads = Some(Box::new(move || tenants.iter().map(load).collect()));
}

/// Tries to work 1 ms in every `period_ms`. Returns the percentage of a core that it gets once its burst is used up.
async fn percent(account: Account, period_ms: u32) -> u32 {
    let (start, mut worked_ms) = (Instant::now(), 0);
    while start.elapsed() < 4_000 * MILLISECOND {
        account.admit().await;
        worked_ms += u32::from(start.elapsed() >= 3_000 * MILLISECOND);
        account.charge(MILLISECOND);
        tokio::time::sleep(period_ms * MILLISECOND).await;
    }
    (worked_ms + 5) / 10
}

#[tokio::test(start_paused = true)]
async fn busy_tenant_is_limited_only_beside_a_lighter_one() {
    for (busy, other_period_ms, expected) in [("a", 50, (10, 2)), ("a", 1, (100, 100)), ("", 50, (100, 2))] {
        let all = budgets();
        let shares = tokio::join!(percent(account(&all, busy), 1), percent(account(&all, "b"), other_period_ms));
        assert_eq!(shares, expected, "tenant {busy:?} beside one that works every {other_period_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn limit_follows_active_machines_and_the_guarantee() {
    let all = budgets();
    for (active, guaranteed, expected) in [(&["a", ""][..], 0, 10), (&["a", "b"], 600, 30), (&["a"], 0, 100)] {
        set_active(&all, active, guaranteed);
        assert_eq!(percent(account(&all, "a"), 1).await, expected, "{active:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn spawned_task_inherits_the_account_and_waits_at_most_a_second() {
    let all = budgets();
    set_active(&all, &["b"], 0);
    let busy = account(&all, "a");
    percent(busy.clone(), 1).await;
    busy.charge(Duration::from_secs(60));
    let start = Instant::now();
    let parent = spawn(async move {
        busy.charge_task();
        spawn(async move { start.elapsed() }).await.unwrap()
    });
    assert_eq!(spawn(async move { start.elapsed() }).await.unwrap(), Duration::ZERO);
    assert_eq!(parent.await.unwrap(), Duration::from_secs(1));
}

#[tokio::test]
async fn polls_are_charged_to_their_tenant() {
    let all = budgets();
    let (busy, _idle) = (account(&all, "a"), account(&all, "b"));
    let task = spawn(async move {
        busy.charge_task();
        for _ in 0..1_000 {
            tokio::task::yield_now().await;
        }
    });
    task.await.unwrap();
    let mut text = String::new();
    all.encode_metrics(&mut text);
    assert!(text.contains("smartnode_proxy_cpu_seconds_total{tenant=\"a\"} 0."), "{text}");
    assert!(text.contains("smartnode_proxy_cpu_seconds_total{tenant=\"b\"} 0\n"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn parallel_workers_share_one_budget() {
    let all = budgets();
    set_active(&all, &["b"], 0);
    let (one, other) = tokio::join!(percent(account(&all, "a"), 1), percent(account(&all, "a"), 1));
    assert_eq!(one + other, 10);
}
