//! Tests for the debugging commands `replay` and `shrink`.

use crate::runs::spawn_sim;

#[test]
fn replay_prints_a_filtered_timeline() {
    let arguments = "5 --software fragile --seconds 30 --faults daemon";
    let (code, timeline, stderr) = spawn_sim(&format!("replay {arguments}")).finish();
    assert_eq!(code, Some(1), "{stderr}");
    assert!(timeline.contains("boot 2 started"), "{timeline}");
    assert!(timeline.contains("VIOLATION h"), "{timeline}");
    let (_, filtered, _) = spawn_sim(&format!("replay {arguments} --node 1 --json")).finish();
    let lines: Vec<serde_json::Value> = filtered.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(!lines.is_empty() && lines.len() < timeline.lines().count());
    assert!(lines.iter().all(|line| line["kind"] != "packet"));
}

#[test]
fn replay_filters_by_machine_and_rejects_unknown_names() {
    let arguments = "replay 2 --seconds 40 --nodes 1 --faults none";
    let (code, timeline, stderr) = spawn_sim(arguments).finish();
    assert_eq!(code, Some(0), "{stderr}");
    let mut accepted = timeline.lines().filter(|line| line.contains(": Ok("));
    let created = accepted.find_map(|line| line.split("operator create-machine ").nth(1)).expect("no machine");
    let name = created.split(' ').next().unwrap();
    let (_, one, _) = spawn_sim(&format!("{arguments} --machine {name}")).finish();
    assert!(one.contains("started in epoch 1"), "{one}");
    assert!(!one.contains("boot 1 started"), "{one}");
    let (code, _, stderr) = spawn_sim(&format!("{arguments} --machine nonesuch")).finish();
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("machine \"nonesuch\" not found; this run created m"), "{stderr}");
}

#[test]
fn failure_shrinks_to_a_minimal_run() {
    let (code, smallest, stderr) = spawn_sim("shrink 5 --software fragile --nodes 4").finish();
    assert_eq!(code, Some(0), "{stderr}");
    assert!(smallest.contains("F1: host rebooted"), "{smallest}");
    let command = smallest.lines().last().unwrap();
    assert!(command.contains("smartnode-sim replay 5 --seconds 2"), "{smallest}\n{stderr}");
    // The fault kinds that terminate a daemon.
    let fault = command.split(" --faults ").nth(1).and_then(|rest| rest.split(' ').next()).unwrap();
    assert!(["crash", "daemon", "island"].contains(&fault), "{smallest}\n{stderr}");
    assert!(command.contains(" --nodes 2 ") && command.contains(" --software fragile --skip "), "{smallest}\n{stderr}");
}
