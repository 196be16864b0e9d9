//! Causes the failure of each section of the runbook, runs its commands, and compares the result with the prediction.

use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use fabric::testing::deadline;
use smartnode_tests::machines::owner;
use smartnode_tests::sites::{AMS, FRA};
use smartnode_tests::{poll, wrangler};

use super::application::{Application, Store, Unit};
use super::operator::{FRA_HOSTS, Operator};
use super::writes::{Writer, request};
use crate::sites::HEALTH_PATH;

/// Some requests start a database client, so a faster poll would overload the hosts.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Takes an application through the whole runbook.
pub(crate) fn run_runbook(application: &'static Application, tag: &str) {
    let operator = Operator::new(application, tag);
    let writer = Writer::start(&operator.sites, application.units);
    let mut scenario = Scenario { writer, operator, application, version: "v1" };
    scenario.prepare();
    scenario.lose_node();
    scenario.lose_site();
    scenario.deploy_during_outage();
    scenario.return_site();
    scenario.delete_data();
    scenario.lose_everything();
    scenario.operator.page.expect_finished();
    scenario.operator.log("finished");
}

struct Scenario {
    writer: Writer,
    operator: Operator,
    application: &'static Application,
    /// The version that should be running.
    version: &'static str,
}

impl Scenario {
    fn prepare(&mut self) {
        (self.application.install)(&self.operator.sites);
        for line in self.application.deploy {
            self.operator.run(FRA, line);
        }
        self.write_at(FRA);
        self.operator.run_section("Prepare", &[]);
        self.expect_primary(FRA, Some(AMS));
        self.expect_no_loss(FRA);
    }

    fn lose_node(&mut self) {
        let database = self.operator.sites.inspect(FRA, self.application.database).expect("the database's machine");
        let lost = owner(&database).expect("the database has a node");
        let survivor = self.operator.sites.other_than(&[lost, AMS]);
        let (copied, copied_ms) = (self.write_at(survivor), now_ms());
        for volume in self.application.units.iter().flat_map(|unit| unit.volumes) {
            self.operator.sites.wait_copy(survivor, volume, copied_ms);
        }
        let safe_until = self.predict("node", "restart", copied);
        self.operator.power_off(&[lost]);
        let failed = Instant::now();
        self.expect_primary(survivor, Some(AMS));
        self.expect_writes(survivor, &safe_until, failed);

        self.operator.fra = survivor;
        self.operator.replace_host(lost);
        let lab = &self.operator.sites.lab;
        let (name, peer) = (lab.host(lost).name.clone(), format!("{}:7420", lab.host(survivor).address));
        self.operator.run_section("A node is lost", &[("NODE", &name), ("PEER", &peer)]);
        self.expect_primary(lost, Some(AMS));
        self.expect_no_loss(lost);
    }

    fn lose_site(&mut self) {
        let synced = self.write_at(FRA);
        self.wait_standby(AMS, synced);
        let safe_until = self.predict("site", "manual", synced);
        self.operator.power_off(&FRA_HOSTS);
        let failed = Instant::now();
        self.operator.sites.wait_field(AMS, "/v1/sites/fra", "/state", "unreachable");
        for unit in self.application.units {
            self.wait_response(AMS, unit, HEALTH_PATH, |status, _| status == 503);
        }
        self.operator.run_section("A site is lost", &[]);
        self.expect_primary(AMS, None);
        self.expect_writes(AMS, &safe_until, failed);
        self.write_at(AMS);
    }

    fn deploy_during_outage(&mut self) {
        for unit in self.application.units {
            wrangler::replace_in_file(&self.operator.sites.path("app").join(unit.version_file), self.version, "v2");
        }
        self.version = "v2";
        self.operator.run_section("Deploy during the outage", &[]);
        self.expect_primary(AMS, None);
        self.expect_no_loss(AMS);
    }

    fn return_site(&mut self) {
        let returned = Instant::now();
        self.operator.log("power on fra");
        FRA_HOSTS.into_iter().for_each(|at| self.operator.sites.start(at));
        FRA_HOSTS.into_iter().for_each(|at| self.operator.sites.wait_ready(at));
        self.wait_standby(FRA, returned);
        self.expect_primary(AMS, Some(FRA));
        self.operator.run_section("The site returns", &[]);
        self.expect_primary(FRA, Some(AMS));
        // DNS may point at ams for a while.
        self.write_at(AMS);
        self.expect_no_loss(FRA);
    }

    fn delete_data(&mut self) {
        let saved = self.write_at(FRA);
        self.back_up();
        let time = next_second();
        let safe_until = self.predict("deletion", "manual", saved);
        self.writer.point_at(None);
        for (unit, store) in self.stores() {
            let path = format!("/{}", store.name);
            assert!(matches!(self.request(FRA, unit, "DELETE", &path), Some((200, _))), "DELETE {path}");
        }
        let failed = Instant::now();
        // The newest backup then contains the mistake.
        self.back_up();

        self.operator.run_section("Data was deleted by mistake", &[("TIME", &time)]);
        for (unit, safe_until) in self.application.units.iter().zip(&safe_until) {
            for store in unit.stores {
                let list = || Some(self.operator.sites.cli(FRA, store.list_copy)).filter(|it| it.code == 0);
                self.writer.expect_stored(store, &(*safe_until..failed), || list().map(|it| it.stdout));
                let is_empty = |status, body: &str| status == 200 && body.trim().is_empty();
                self.wait_response(FRA, unit, &format!("/{}", store.name), is_empty);
            }
        }
        self.operator.run_section("Return to the backup", &[("TIME", &time)]);
        self.expect_primary(FRA, Some(AMS));
        self.expect_no_loss(FRA);
        self.wait_standby(AMS, self.write_at(FRA));
    }

    fn lose_everything(&mut self) {
        let saved = self.write_at(FRA);
        self.operator.run(FRA, "backup --to s3://my-bucket/fra --key backup.key");
        self.back_up();
        let safe_until = self.predict("deletion", "manual", saved);
        self.operator.power_off(&FRA_HOSTS);
        self.operator.power_off(&[AMS]);
        let failed = Instant::now();
        self.operator.replace_host(FRA);
        self.operator.run_section("Everything is lost", &[]);
        self.expect_primary(FRA, None);
        self.expect_writes(FRA, &safe_until, failed);
        self.write_at(FRA);
    }

    /// Replaces the wait for the nightly backups.
    fn back_up(&self) {
        for unit in self.application.units {
            self.operator.run(FRA, &format!("protect backup {} --wait", unit.name));
        }
    }

    fn stores(&self) -> impl Iterator<Item = (&'static Unit, &'static Store)> + use<> {
        self.application.units.iter().flat_map(|unit| unit.stores.iter().map(move |store| (unit, store)))
    }

    /// Points DNS at a host. Returns a time by which each store has acknowledged a new write.
    fn write_at(&self, at: usize) -> Instant {
        self.writer.point_at(Some(self.operator.sites.lab.host(at).address));
        let start = Instant::now();
        self.stores().for_each(|(_, store)| self.writer.wait_write(store, start));
        Instant::now()
    }

    /// Checks that `protect status` predicts the `impact` that the test will require. Returns for each unit the time
    /// until which no write may be lost: the predicted one, or `saved` if the data is known to be newer.
    fn predict(&self, failure: &str, impact: &str, saved: Instant) -> Vec<Instant> {
        let predict = |unit: &Unit| {
            let (now, line) = (Instant::now(), format!("protect status {} -o json", unit.name));
            let cost = self.operator.sites.run(FRA, &line).ok().json()[failure].take();
            self.operator.log(&format!("prediction for {}, {failure}: {cost}", unit.name));
            assert_eq!(cost["impact"], impact);
            let bound = Duration::from_secs(cost["lost_writes_seconds"].as_u64().expect("a bound"));
            now.checked_sub(bound).map_or(saved, |predicted| predicted.max(saved))
        };
        self.application.units.iter().map(predict).collect()
    }

    /// Waits until the standbys at a site report no problem, and have all writes until `time`.
    fn wait_standby(&self, at: usize, time: Instant) {
        for unit in self.application.units {
            let view = || self.operator.sites.get(at, &format!("/v1/tenants/default/units/{}/standby", unit.name));
            let check = || {
                let (elapsed_ms, view) = (time.elapsed().as_millis() as u64, view()?);
                let is_current = view["age_ms"].as_u64()? < elapsed_ms && view["problem"].is_null();
                (view["role"] == "standby" && is_current).then_some(())
            };
            poll::until_every(POLL_INTERVAL, deadline(), check, || format!("the standby is current: {:?}", view()));
        }
        self.operator.log("the standbys are current");
    }

    fn request(&self, at: usize, unit: &Unit, method: &str, path: &str) -> Option<(u16, String)> {
        let address = self.operator.sites.lab.host(at).address;
        self.operator.sites.in_network(None, || request(address, unit, method, path))
    }

    fn wait_response(&self, at: usize, unit: &Unit, path: &str, is_expected: impl Fn(u16, &str) -> bool) {
        let get = || self.request(at, unit, "GET", path);
        let check = || get().filter(|(status, body)| is_expected(*status, body));
        let message = || {
            let lists = ["machine list", "protect status", "alert list"].map(|line| self.operator.sites.run(at, line));
            let lists: String = lists.into_iter().map(|output| output.stdout).collect();
            format!("unexpected response from n{} for {}{path}: {:?}\n{lists}", at + 1, unit.name, get())
        };
        poll::until_every(POLL_INTERVAL, deadline(), check, message);
    }

    /// Checks that both sites serve the current version, and that only the primary's health URL returns 200.
    fn expect_primary(&self, primary: usize, standby: Option<usize>) {
        let is_current = |status: u16, body: &str| {
            status == 200 && !body.is_empty() && body.split_whitespace().all(|version| version == self.version)
        };
        for unit in self.application.units {
            for at in [primary].into_iter().chain(standby) {
                self.wait_response(at, unit, "/", is_current);
                self.wait_response(at, unit, HEALTH_PATH, |status, _| status == if at == primary { 200 } else { 503 });
            }
        }
        self.operator.log(&format!("n{} serves {}", primary + 1, self.version));
    }

    /// Checks that each unit has lost only writes between its `safe_until` and the failure.
    fn expect_writes(&self, at: usize, safe_until: &[Instant], failed: Instant) {
        for (unit, safe_until) in self.application.units.iter().zip(safe_until) {
            self.expect_unit_writes(at, unit, &(*safe_until..failed));
        }
    }

    fn expect_no_loss(&self, at: usize) {
        let never = self.operator.started..self.operator.started;
        self.application.units.iter().for_each(|unit| self.expect_unit_writes(at, unit, &never));
    }

    fn expect_unit_writes(&self, at: usize, unit: &Unit, at_risk: &Range<Instant>) {
        for store in unit.stores {
            let list = || self.request(at, unit, "GET", &format!("/{}", store.name)).filter(|it| it.0 == 200);
            self.writer.expect_stored(store, at_risk, || list().map(|(_, body)| body));
        }
    }
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().expect("a clock past 1970").as_millis() as u64
}

/// Waits for the next full second, and returns it in RFC 3339 format.
fn next_second() -> String {
    let second = now_ms() / 1_000 + 1;
    poll::until_true("the next second starts", || now_ms() > second * 1_000);
    let output = Command::new("date").args(["--utc", &format!("--date=@{second}"), "+%FT%TZ"]).output();
    String::from_utf8_lossy(&output.expect("date runs").stdout).trim().to_owned()
}
