//! The controller on modelled links. Headers take about 5 % of a link, so 0.95 is the highest possible share.

use super::model::Load::{CubicStream, Datagrams, Stream};
use super::model::{Model, Path};

const HOME: Path = Path { mbit: 10.0, rtt_ms: 30.0, queue_ms: 1_500.0, loss: 0.0 };
const DISTANT: Path = Path { mbit: 100.0, rtt_ms: 160.0, queue_ms: 160.0, loss: 0.01 };

#[test]
fn random_loss_does_not_limit_streams_or_datagrams() {
    for (load, expected) in [(Stream, 0.8..1.1), (Datagrams(0.9), 0.85..0.9), (CubicStream, 0.0..0.1)] {
        let mut model = Model::new(DISTANT, &[load]);
        model.run(2.5);
        let outcome = model.run(4.0);
        assert!(expected.contains(&outcome.total()), "{load:?}: {outcome:?}");
    }
}

#[test]
fn transfers_and_floods_keep_a_deep_queue_short() {
    for loads in [&[Stream][..], &[Datagrams(5.0)], &[Stream, Datagrams(5.0)]] {
        let outcome = Model::new(HOME, loads).run(12.0);
        assert!(outcome.queue_max_ms < 150.0 && outcome.total() > 0.85, "{loads:?}: {outcome:?}");
    }
}

#[test]
fn stalling_hosts_do_not_inflate_the_window() {
    let mut model = Model::new(HOME, &[Stream]);
    model.stall_ms = 60.0;
    let outcome = model.run(12.0);
    assert!(outcome.queue_max_ms < 150.0 && outcome.total() > 0.7, "{outcome:?}");
}

#[test]
fn staggered_connections_share_a_link_without_growing_its_queue() {
    let mut model = Model::new(HOME, &[]);
    for _ in 0..6 {
        model.add(Stream);
        model.run(1.3);
    }
    model.run(15.0);
    let outcome = model.run(10.0);
    assert!(outcome.queue_max_ms < 200.0 && outcome.shares.iter().all(|share| *share > 0.08), "{outcome:?}");
}

#[test]
fn a_shallow_buffer_rarely_overflows() {
    let mut model = Model::new(Path { mbit: 30.0, queue_ms: 8.0, ..HOME }, &[Stream]);
    model.run(1.0);
    let outcome = model.run(4.0);
    assert!(outcome.total() > 0.85 && outcome.overflow < 0.05, "{outcome:?}");
}

#[test]
fn a_dozen_lan_transfers_are_as_fast_as_with_cubic() {
    let lan = Path { mbit: 1_000.0, rtt_ms: 0.2, queue_ms: 1.5, loss: 0.0 };
    let [ours, cubic] = [Stream, CubicStream].map(|load| Model::new(lan, &[load; 12]).run(0.1));
    assert!(ours.total() > 0.98 * cubic.total() && ours.overflow < cubic.overflow + 0.01, "{ours:?} {cubic:?}");
}

#[test]
fn the_window_follows_changes_of_route_and_rate() {
    let mut model = Model::new(HOME, &[Stream]);
    model.run(2.0);
    for path in [Path { rtt_ms: 200.0, ..HOME }, Path { mbit: 2.0, ..HOME }, HOME] {
        model.path = path;
        model.run(8.0);
        let outcome = model.run(3.0);
        assert!(outcome.total() > 0.8 && outcome.queue_max_ms < 200.0, "{path:?}: {outcome:?}");
    }
}

#[test]
fn neither_side_starves_beside_cubic() {
    let mut model = Model::new(Path { queue_ms: 100.0, ..HOME }, &[Stream, CubicStream]);
    let outcome = model.run(30.0);
    assert!(outcome.shares.iter().all(|share| *share > 0.15), "{outcome:?}");
}

#[test]
fn runs_are_reproducible() {
    let run = || Model::new(Path { loss: 0.02, ..HOME }, &[Stream, Datagrams(1.0)]).run(6.0);
    assert_eq!(run(), run());
}
