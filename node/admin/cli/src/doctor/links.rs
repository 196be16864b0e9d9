//! `doctor` checks of the delay and loss on the links to other nodes, from the daemon's metrics.

use super::Finding;

/// The longest supported round trip is 600 ms. The rest allows for the queue that a transfer adds.
const RTT_MS_MAX: f64 = 700.0;
/// Full speed needs at most 1 % loss. The rest allows for the error of a small sample.
const LOSS_PERCENT_MAX: f64 = 3.0;

/// The values of a metric, by its `peer` label.
fn by_peer<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
    metrics.lines().filter_map(move |line| {
        let (peer, value) = line.strip_prefix(name)?.strip_prefix("{peer=\"")?.split_once("\"} ")?;
        Some((peer, value.parse::<u32>().ok()?.into()))
    })
}

/// One finding for each connected peer.
pub(super) fn check_links(metrics: &str) -> Vec<Finding> {
    let losses: Vec<_> = by_peer(metrics, "smartnode_peer_loss_ppm").collect();
    let mut findings: Vec<Finding> = Vec::new();
    for (peer, rtt_us) in by_peer(metrics, "smartnode_peer_rtt_us") {
        let loss = losses.iter().find(|(name, _)| *name == peer).map_or(0.0, |(_, ppm)| ppm / 1e4);
        let rtt_ms = rtt_us / 1e3;
        let summary = format!("{peer}: round trip {rtt_ms:.1} ms, {loss:.1}% loss");
        let next = format!("check the network path to the address in: smartnode node inspect {peer}");
        let finding = if rtt_ms > RTT_MS_MAX {
            Finding::warning("links", format!("{summary}; at most 600 ms is supported"), next)
        } else if loss > LOSS_PERCENT_MAX {
            Finding::warning("links", format!("{summary}; traffic slows down above 1% loss"), next)
        } else {
            Finding::ok("links", summary)
        };
        findings.insert(findings.partition_point(|other| other.message < finding.message), finding);
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn slow_and_lossy_links_are_warnings() {
        let series = [("n4", 900_000, 0), ("n2", 40_250, 1_000), ("n3", 300, 80_000)].map(|(peer, rtt, loss)| {
            format!(
                "smartnode_peer_rtt_us{{peer=\"{peer}\"}} {rtt}\nsmartnode_peer_loss_ppm{{peer=\"{peer}\"}} {loss}\n"
            )
        });
        let findings = check_links(&series.concat());
        let found: Vec<_> = findings.iter().map(|finding| (finding.result, finding.message.as_str())).collect();
        let expected = [
            (Level::Ok, "n2: round trip 40.2 ms, 0.1% loss"),
            (Level::Warning, "n3: round trip 0.3 ms, 8.0% loss; traffic slows down above 1% loss"),
            (Level::Warning, "n4: round trip 900.0 ms, 0.0% loss; at most 600 ms is supported"),
        ];
        assert_eq!(found, expected);
        assert!(check_links("smartnode_peers_connected 2\n").is_empty());
    }
}
