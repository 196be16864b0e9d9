//! Load balancing: chooses the machine for each request. Does no I/O.

pub use crate::rotation::Rotation;
use crate::table::{MachinePort, Table, Target, VirtualHost};

/// Multiplier that maps request numbers to 100 buckets. It is coprime to 100, so any 100 consecutive requests hit each
/// bucket once, and large, so that consecutive requests are spread across traffic shares.
const STRIDE: usize = 61;

/// Gives each route its own request counter. The counters of the `previous` table continue, or a quiet route would
/// always start at its first machine.
pub fn continue_rotations(table: &mut Table, previous: &Table) {
    for (host, vhost) in &mut table.hosts {
        let rotation = previous.hosts.get(host).map_or(&vhost.rotation, |previous| &previous.rotation);
        vhost.rotation = rotation.for_prefixes(vhost.paths.keys());
    }
}

/// Numbers a request within its route. Without a choice among `candidates`, the counter is not touched.
pub(crate) fn number_request(vhost: &VirtualHost, prefix: &str, candidates: usize) -> usize {
    if candidates > 1 || vhost.scaled_to_zero.contains_key(prefix) { vhost.rotation.advance(prefix) } else { 0 }
}

/// Whether a request falls in a traffic share, given as a range in percent.
pub fn in_share([from, to]: [u8; 2], request_number: usize) -> bool {
    (from..to).contains(&((request_number % 100 * STRIDE % 100) as u8))
}

/// Chooses the ready machine with the fewest requests in flight, round-robin among equals. Machines whose traffic share
/// excludes this request are only a fallback, and recently failed machines are the last resort. Skips the machines in
/// `failed`, which this request has already tried.
pub fn choose<'a>(targets: &'a [Target], failed: &[MachinePort], request_number: usize) -> Option<&'a Target> {
    let all = (0..targets.len()).map(|at| &targets[(at + request_number % targets.len()) % targets.len()]);
    let eligible = all.filter(|target| {
        let [from, to] = target.share;
        (target.is_ready || target.load.is_reported_ready()) && from < to && !failed.contains(&target.endpoint)
    });
    eligible.min_by_key(|target| {
        (target.load.is_penalized(), target.rank, !in_share(target.share, request_number), target.load.in_flight())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn targets(ready: &[bool]) -> Vec<Target> {
        (0..).zip(ready).map(|(number, &is_ready)| Target { is_ready, ..Target::numbered(number) }).collect()
    }

    fn chosen(targets: &[Target], failed: &[MachinePort], request_number: usize) -> Option<u8> {
        choose(targets, failed, request_number).map(|target| target.endpoint.machine.0[0])
    }

    #[test]
    fn prefers_idle_machines_in_round_robin() {
        let targets = targets(&[true, false, true]);
        assert_eq!(
            [0, 1, 2, 3].map(|request_number| chosen(&targets, &[], request_number)),
            [Some(0), Some(2), Some(2), Some(0)]
        );
        let busy = targets[2].load.begin_request();
        assert_eq!([0, 1, 2].map(|request_number| chosen(&targets, &[], request_number)), [Some(0); 3]);
        drop(busy);
        targets[0].load.penalize();
        assert_eq!([0, 1, 2].map(|request_number| chosen(&targets, &[], request_number)), [Some(2); 3]);
        assert_eq!(targets[2].load.total_requests(), 1);
    }

    #[test]
    fn requests_are_split_by_share() {
        let mut targets = targets(&[true, true, true]);
        for (target, share) in targets.iter_mut().zip([[0, 90], [90, 100], [0, 0]]) {
            target.share = share;
        }
        let count = |targets: &[Target], machine| {
            (0..300).filter(|request_number| chosen(targets, &[], *request_number) == Some(machine)).count()
        };
        assert_eq!([0, 1, 2].map(|machine| count(&targets, machine)), [270, 30, 0]);
        targets[0].is_ready = false;
        assert_eq!(count(&targets, 1), 300, "no request waits while another machine is ready");
        targets[1].is_ready = false;
        assert_eq!(chosen(&targets, &[], 0), None);
    }

    #[test]
    fn request_is_not_retried_on_the_same_machine() {
        let targets = targets(&[true, true, false]);
        assert_eq!(chosen(&targets, &[targets[0].endpoint], 0), Some(1));
        assert_eq!(chosen(&targets, &[targets[0].endpoint, targets[1].endpoint], usize::MAX), None);
        assert_eq!(chosen(&[], &[], 7), None);
    }
}
