//! Shows the transfers, verification and write limit of volumes.

use std::convert::Infallible;
use std::time::Duration;

use smartnode_api_types::client::Client;
use smartnode_api_types::ops;
use smartnode_api_types::types::{ByteProgress, Volume};

use crate::flags::{Global, Output};
use crate::progress::{Progress, describe_tasks};
use crate::session::Session;

const WATCH_INTERVAL: Duration = Duration::from_millis(ByteProgress::LONG_MS / 2);

fn notes(volume: &Volume) -> Vec<String> {
    let (name, copies) = (&volume.name, volume.copies_wanted);
    let mut notes: Vec<String> = volume.tasks.iter().map(|task| format!("{name}: {task}")).collect();
    if let Some(limit) = &volume.write_limit {
        let command = format!("smartnode volume copies {name} {copies} --throttle off");
        notes.push(format!("warning: {name}: {limit}; to let the copy fall behind instead: {command}"));
    }
    let behind = volume.copies.iter().filter(|copy| copy.in_sync == Some(false));
    // A tenant cannot see the names of nodes.
    let describe =
        |node: &str| if node == fabric::HIDDEN { "a copy".to_owned() } else { format!("the copy on {node}") };
    notes.extend(behind.map(|copy| format!("{name}: {} is not in sync", describe(&copy.node))));
    let unreachable = volume.copies.iter().filter(|copy| copy.unreachable);
    notes.extend(unreachable.map(|copy| format!("{name}: {} is unreachable", describe(&copy.node))));
    let problem = volume.problem.as_ref().filter(|_| volume.is_synchronous());
    notes.extend(problem.map(|problem| format!("warning: {name}: {problem}")));
    notes.extend(volume.pending_replication_note());
    notes
}

/// Prints one line per task, write limit, replication problem and pending mode. They go to stderr, since scripts rely
/// on the columns of a list.
pub(super) fn print_notes(session: &Session, volumes: &[Volume]) {
    if session.global.output == Output::Table {
        volumes.iter().flat_map(notes).for_each(|note| session.info(&note));
    }
}

/// Shows the long tasks of a volume that a command waits for. Prints nothing while there are none.
pub(super) struct TaskProgress {
    is_quiet: bool,
    progress: Option<Progress>,
}

impl TaskProgress {
    pub(super) fn new(global: &Global) -> Self {
        TaskProgress { is_quiet: global.quiet, progress: None }
    }

    pub(super) fn show(&mut self, volume: &Volume) {
        let Some(tasks) = describe_tasks(volume) else {
            self.progress = None;
            return;
        };
        self.line().update_measured(&format!("{}: {tasks}", volume.name));
    }

    /// Like [`TaskProgress::show`], but a volume that is not ready and has no task shows its problem.
    pub(super) fn show_until_ready(&mut self, volume: &Volume) {
        let is_waiting = !volume.ready && !volume.lost && describe_tasks(volume).is_none();
        match volume.problem.as_ref().filter(|_| is_waiting) {
            Some(problem) => self.line().update(&format!("{}: {problem}", volume.name)),
            None => self.show(volume),
        }
    }

    fn line(&mut self) -> &Progress {
        self.progress.get_or_insert_with(|| Progress::new(self.is_quiet))
    }

    /// Polls a volume until the future is dropped.
    pub(super) async fn watch(mut self, mut client: Client, tenant: String, name: &str) -> Infallible {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            if let Ok(volume) = client.call(ops::GetVolume::at(&tenant, name)).await {
                self.show(&volume.item);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::{VolumeTask, VolumeTaskKind, WriteLimit};

    use super::*;

    #[test]
    fn pending_verification_is_listed_but_is_no_progress() {
        let progress = ByteProgress::new(0, 1 << 30, Duration::ZERO);
        let volume = Volume {
            name: "data".into(),
            copies_wanted: 2,
            tasks: vec![VolumeTask { kind: VolumeTaskKind::Verification, node: None, progress }],
            write_limit: Some(WriteLimit { node: "n2".into(), bytes_per_sec: 11 << 20 }),
            ..Volume::default()
        };
        let lines = notes(&volume);
        assert_eq!(lines[0], "data: verifying: 0 B of 1 GiB");
        assert!(lines[1].contains("11 MiB/s") && lines[1].ends_with("volume copies data 2 --throttle off"));
        assert_eq!(describe_tasks(&volume), None);
    }
}
