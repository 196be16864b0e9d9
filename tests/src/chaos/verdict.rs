//! What must hold after chaos.
#![expect(clippy::disallowed_methods, reason = "judges by real clocks")]

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::clients::Clients;
use super::hosts::{HOSTS, Hosts};
use super::page::Check;
use super::workload::{EXCLUSIVE, JOURNALS};
use crate::poll;
use crate::tenants::words;

/// How long the cluster may take to converge.
const CALM: Duration = Duration::from_secs(150);
/// A sign of a run may be on its way for this long.
const ON_ITS_WAY: Duration = Duration::from_millis(500);

fn read(hosts: &dyn Hosts, at: usize, line: &str) -> Value {
    serde_json::from_str(&hosts.cli(at, &words(&format!("{line} -o json"))).stdout).unwrap_or_default()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

/// All checks, once the faults are over. `cursor` is that of the last event before them.
pub fn checks(hosts: &dyn Hosts, clients: &Clients<'_>, cursor: &str) -> Vec<Check> {
    let (begun, limit) = (Instant::now(), CALM * hosts.slowness());
    let look = || Some(converged(hosts, clients)).filter(|found| found.is_ok() || begun.elapsed() > limit);
    let (calm, took) = poll::until_every(Duration::from_secs(1), Duration::MAX, look, String::new);
    let events = hosts.cli(0, &["events", "--since", cursor, "-o", "json"]).stdout;
    let events: Vec<Value> = serde_json::Deserializer::from_str(&events).into_iter().map_while(Result::ok).collect();
    let journals = JOURNALS.map(|(_, port)| clients.ask((0, port), "all\n").unwrap_or_default());
    let tenants = read(hosts, 0, "tenant list");
    let seen = clients.seen();
    let mut checks = vec![("all has converged", calm.map(|()| format!("{took:.0?} after {} changes", seen.changes)))];
    let there: BTreeSet<&str> = items(&tenants).filter_map(|tenant| tenant["name"].as_str()).collect();
    let lost: Vec<&String> =
        seen.tenants.iter().filter(|name| !there.contains(name.as_str())).chain(&seen.stale).collect();
    let ledger = match seen.tenants.len() {
        count if count > 0 && lost.is_empty() => Ok(format!("{count} writes")),
        count => Err(format!("of {count} writes, these were not read: {lost:?}")),
    };
    checks.push(("the ledger has every acknowledged write", ledger));
    let titles = [
        "a volume is whole and has every acknowledged write",
        "a volume that goes on with a copy lacks only what it has told",
    ];
    for (((name, _), journal), title) in JOURNALS.into_iter().zip(&journals).zip(titles) {
        let written = seen.written.get(name).map_or(&[][..], Vec::as_slice);
        checks.push((title, kept(written, journal, &told_losses(&events, name))));
    }
    let runs: Vec<_> = seen.runs.iter().map(|((name, _), span)| (name.as_str(), *span)).collect();
    checks.push(("no exclusive machine has run twice at once", alone(&runs)));
    checks.push(("tenants hear their own machines and no others", isolated(&seen.heard)));
    checks
}

fn converged(hosts: &dyn Hosts, clients: &Clients<'_>) -> Result<(), String> {
    let mut views = BTreeSet::new();
    for at in 0..HOSTS {
        let status = hosts.cli(at, &words("status --wait-tolerance 1 --timeout 5s"));
        if status.code != 0 {
            return Err(format!("n{}: {}{}", at + 1, status.stdout, status.stderr));
        }
        let machines = read(hosts, at, "machine list");
        let is_calm = |it: &&Value| it["status"]["state"] == "running" && it["placement"]["moving_to"].is_null();
        if let Some(machine) = items(&machines).find(|it| !is_calm(it)) {
            return Err(format!(
                "{} is not calm: {} {} {}",
                machine["name"], machine["status"], machine["placement"], machine["waiting"]
            ));
        }
        views.insert(
            items(&machines).map(|it| format!("{} {}", it["name"], it["placement"]["node"])).collect::<Vec<_>>(),
        );
    }
    let (service, volume) = (read(hosts, 0, "service inspect web"), read(hosts, 0, "volume inspect copied"));
    let replicas = service["spec"]["replicas"].as_u64().unwrap_or_default() as usize;
    let beating = clients
        .seen()
        .runs
        .iter()
        .filter(|((name, _), (_, last))| name != "spy" && last.elapsed() < Duration::from_secs(1) * hosts.slowness())
        .count();
    match views.first() {
        _ if views.len() > 1 => Err(format!("the nodes differ: {views:?}")),
        Some(view) if view.len() != replicas + EXCLUSIVE.len() || view.len() != beating => Err(format!(
            "{replicas} replicas are asked for, the witness hears {beating} machines, and these are listed: {view:?}"
        )),
        _ if volume["copies"][0]["complete"] != true => Err(format!("a volume has no copy: {volume}")),
        _ => match JOURNALS
            .map(|(name, _)| read(hosts, 0, &format!("volume inspect {name}")))
            .iter()
            .find(|it| !it["problem"].is_null())
        {
            Some(volume) => Err(format!("a volume is not well: {volume}")),
            None => Ok(()),
        },
    }
}

/// The ages of the copies with which a volume has gone on, in milliseconds, as events tell them.
fn told_losses(events: &[Value], volume: &str) -> Vec<u64> {
    let is_its =
        |it: &&Value| it["kind"] == "volume-from-copy" && it["subject"].as_str().is_some_and(|it| it.ends_with(volume));
    let age = |it: &Value| it["message"].as_str()?.split_once("as it was ")?.1.split(' ').next()?.parse::<u64>().ok();
    events.iter().filter(is_its).filter_map(age).map(|seconds| 1_000 * seconds).collect()
}

/// Each gap in the journal needs a loss of its own that was told, and is no shorter.
fn kept(written: &[(u64, u64)], journal: &str, losses: &[u64]) -> Result<String, String> {
    let lines = journal.strip_suffix("end\n").ok_or("the journal cannot be read")?.lines();
    let numbers = lines.map(|line| line.parse::<u64>().map_err(|_| format!("the journal is damaged: {line:?}")));
    let there: BTreeSet<u64> = numbers.collect::<Result<_, _>>()?;
    let gaps: Vec<&[(u64, u64)]> =
        written.split(|(number, _)| there.contains(number)).filter(|gap| !gap.is_empty()).collect();
    let (mut lengths, mut told) =
        (gaps.iter().map(|gap| gap[gap.len() - 1].1 - gap[0].1).collect::<Vec<_>>(), losses.to_vec());
    [&mut lengths, &mut told].into_iter().for_each(|list| list.sort_by(|one, other| other.cmp(one)));
    let lost: usize = gaps.iter().map(|gap| gap.len()).sum();
    match lengths.iter().enumerate().all(|(at, length)| told.get(at).is_some_and(|age| age >= length)) {
        _ if written.is_empty() => Err("no write was acknowledged".into()),
        true => Ok(format!("{} writes, {lost} lost in {} takeovers", written.len(), told.len())),
        false => Err(format!("{lost} writes are lost, in gaps of {lengths:?} ms; told were {told:?} ms")),
    }
}

fn alone(runs: &[(&str, (Instant, Instant))]) -> Result<String, String> {
    let mut count = 0;
    for name in EXCLUSIVE {
        let mut own: Vec<(Instant, Instant)> =
            runs.iter().filter(|(of, _)| *of == name).map(|(_, span)| *span).collect();
        own.sort();
        count += own.len();
        let beside = own.windows(2).map(|pair| pair[0].1.saturating_duration_since(pair[1].0)).max();
        match beside {
            _ if own.is_empty() => return Err(format!("the witness has never heard {name}")),
            Some(beside) if beside > ON_ITS_WAY => {
                return Err(format!("{name} was heard {beside:?} after its successor"));
            }
            _ => {}
        }
    }
    Ok(format!("{count} runs"))
}

fn isolated(heard: &BTreeSet<(String, String)>) -> Result<String, String> {
    let has = |name: &str, whom: &str| heard.contains(&(name.to_owned(), whom.to_owned()));
    match heard.iter().find(|(name, whom)| (name == "spy") != (whom == "spy")) {
        Some((name, whom)) => Err(format!("{name} has heard {whom}")),
        None if has("spy", "spy") && has("single", "web") => Ok("two networks with one subnet".into()),
        None => Err(format!("not even their own: {heard:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_may_be_lacking_only_if_that_was_told() {
        let written = [(1, 100), (2, 200), (3, 300)];
        assert!(kept(&written, "1\n2\n3\n4\nend\n", &[]).is_ok());
        assert!(kept(&written, "1\nend\n", &[100]).is_ok());
        for (journal, told) in [("1\nend\n", 99), ("2\nend\n", 999), ("1\n2\n3\n", 0), ("1\n2\n3\n\0\0\nend\n", 0)] {
            assert!(kept(&written, journal, &[told]).is_err(), "{journal:?}");
        }
    }

    #[test]
    fn runs_that_overlap_and_strangers_that_are_heard_are_found() {
        let now = Instant::now();
        let run = |name, from, until| (name, (now + Duration::from_secs(from), now + Duration::from_secs(until)));
        let all = EXCLUSIVE.map(|name| run(name, 0, 5));
        assert!(alone(&[&all[..], &[run("alone", 5, 9)]].concat()).is_ok());
        assert!(alone(&[&all[..], &[run("alone", 4, 9)]].concat()).is_err() && alone(&all[1..]).is_err());
        let heard =
            |pairs: &[(&str, &str)]| isolated(&pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect());
        assert!(heard(&[("spy", "spy"), ("single", "web")]).is_ok() && heard(&[]).is_err());
        assert!(heard(&[("spy", "spy"), ("single", "web"), ("single", "spy")]).is_err());
    }
}
