//! Tests of repositories with several writers: restored clusters and successive primaries.

use super::*;

async fn add(writer: &mut BackupWriter, lineage: Option<&str>, byte: u8) -> Result<Backup, RepoError> {
    let mut archive = ArchiveBuilder::default();
    archive.add(writer, &[byte; 100]).await?;
    archive.finish(writer, Backup { lineage: lineage.map(str::to_owned), ..Backup::default() }).await
}

#[tokio::test]
async fn pruning_stays_within_a_lineage() {
    let target = tempfile::tempdir().unwrap();
    let operator = Operator::new(target.path());
    let repository = operator.repository(&directory(target.path())).await.unwrap();
    let mut writer = BackupWriter::begin(repository.clone(), &holder("n1")).await.unwrap();
    for (lineage, byte, removed) in [(None, 1, 0), (Some("drill"), 2, 0), (None, 3, 1), (Some("drill"), 4, 1)] {
        let backup = add(&mut writer, lineage, byte).await.unwrap();
        assert_eq!(writer.prune(keep_last(1), &backup).await.unwrap(), removed);
    }
    assert_eq!(writer.prune_lineage("drill", keep_last(0)).await.unwrap(), 1);
    let (left, mut content) = (repository.list_backups().await.unwrap().0, Vec::new());
    repository.extract(&operator.key, &left[0], &mut content).await.unwrap();
    assert_eq!((left.len(), content), (1, vec![3; 100]));
}

#[tokio::test]
async fn only_a_newer_primary_of_the_same_lineage_takes_over_the_lock() {
    let target = tempfile::tempdir().unwrap();
    let repository = Operator::new(target.path()).repository(&directory(target.path())).await.unwrap();
    let begin = async |id: &str, lineage: Option<&str>, number: u64| {
        let epoch = Some(LockEpoch { lineage: lineage.map(str::to_owned), number });
        BackupWriter::begin(repository.clone(), &LockHolder { epoch, ..holder(id) }).await
    };
    let mut former = begin("n1", None, 2).await.unwrap();
    for (lineage, number) in [(None, 1), (None, 2), (Some("drill"), 3)] {
        assert!(matches!(begin("n2", lineage, number).await, Err(RepoError::Locked(_))));
    }
    let mut newer = begin("n2", None, 3).await.unwrap();
    add(&mut newer, None, 1).await.unwrap();
    assert!(matches!(add(&mut former, None, 2).await, Err(RepoError::LockLost)));
    assert!(matches!(former.prune_lineage(ORIGINAL_LINEAGE, keep_last(0)).await, Err(RepoError::LockLost)));
}
