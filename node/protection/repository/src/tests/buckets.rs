//! Tests of backups in S3 buckets: paginated listings, delete markers, Object Lock and append-only credentials.

use std::net::TcpListener;
use std::time::Duration;

use smartnode_http_client::Timeouts;

use super::super::bucket::Bucket;
use super::server::{ACCESS, BUCKET, REGION, Server, ServerOptions};
use super::*;

/// A server whose listing pages hold only a few names.
const SMALL_PAGES: ServerOptions = ServerOptions { page_size: 3, ..ServerOptions::STANDARD };

fn serve(options: ServerOptions) -> Server {
    Server::start(TcpListener::bind("127.0.0.1:0").unwrap(), options)
}

fn open(server: &Server, secret_key: &str) -> Arc<dyn ObjectStore> {
    let login = S3Credentials {
        access_key: ACCESS.0.into(),
        secret_key: secret_key.into(),
        session_token: Some("for a while".into()),
    };
    let target = StoreConfig {
        location: format!("s3://{BUCKET}/of/mine"),
        endpoint: Some(server.endpoint.clone()),
        region: Some(REGION.into()),
        login: Some(login),
    };
    let timeouts = Timeouts { initial_backoff: Duration::from_millis(1), ..Timeouts::default() };
    Arc::new(Bucket::with_timeouts(&target, &format!("{BUCKET}/of/mine"), Arc::new(KernelClock), timeouts).unwrap())
}

/// Makes a backup at each of these times, and keeps `keep` of them.
async fn back_up(
    operator: &Operator,
    store: &Arc<dyn ObjectStore>,
    times: Range<u64>,
    keep: usize,
) -> (Backup, Vec<u8>) {
    let (mut content, mut last) = (vec![3; 2 * CHUNK_BYTES], Backup::default());
    for at_ms in times {
        let writes = vec![(at_ms as usize, 9), (300, at_ms as u8)];
        last = operator.back_up(store, &mut content, (&writes, at_ms, keep)).await.unwrap();
    }
    (last, content)
}

/// The number of complete backups; fails if one is damaged.
async fn count_intact(operator: &Operator, store: &Arc<dyn ObjectStore>) -> usize {
    let report = operator.repository(store).await.unwrap().verify(&operator.key, &|_, _| ()).await.unwrap();
    assert!(report.damaged.is_empty() && report.errors.is_empty(), "{report:?}");
    report.good.len()
}

#[tokio::test]
async fn backups_work_with_every_server_variant() {
    for options in [
        ServerOptions { fails_every: 4, ..SMALL_PAGES },
        ServerOptions { list_v1_only: true, ..SMALL_PAGES },
        ServerOptions { range_status: 200, ..SMALL_PAGES },
        ServerOptions { is_locked: true, ..SMALL_PAGES },
        ServerOptions { is_locked: true, md5_only: true, ..SMALL_PAGES },
    ] {
        let (scratch, server) = (tempfile::tempdir().unwrap(), serve(options));
        let operator = Operator::new(scratch.path());
        let denied = operator.repository(&open(&server, "wrong")).await.err().unwrap();
        assert!(denied.to_string().contains("SignatureDoesNotMatch"), "{denied}");
        let store = open(&server, ACCESS.1);
        let (last, content) = back_up(&operator, &store, 1..6, 4).await;
        assert!(operator.restore(&store, &last).await == content, "{options:?}");
        let all = Repository::list_volumes(&store, operator.key.write_key(), &test_env()).await.unwrap();
        assert_eq!(all.iter().map(|repository| repository.folder.clone()).collect::<Vec<_>>(), [VOLUME.to_string()]);
        assert_eq!(count_intact(&operator, &store).await, 4, "more than fit on a page");
        let names = server.bucket().names();
        assert!(names.iter().all(|name| name.starts_with("of/mine/0707")), "{names:?}");
    }
}

#[tokio::test]
async fn backup_fails_if_the_server_returns_wrong_ranges() {
    let server = serve(ServerOptions { range_status: 200, has_content_range: false, ..SMALL_PAGES });
    let (scratch, store) = (tempfile::tempdir().unwrap(), open(&server, ACCESS.1));
    let (operator, mut content) = (Operator::new(scratch.path()), vec![3; CHUNK_BYTES]);
    let result = operator.back_up(&store, &mut content, (&vec![], 1, 1)).await;
    assert!(matches!(result, Err(RepoError::ReadBack(_))), "{result:?}");
}

#[tokio::test]
async fn connection_errors_omit_the_signature_and_token() {
    let mut server = serve(SMALL_PAGES);
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    server.endpoint = format!("http://{closed}");
    let error = format!("{:?}", open(&server, ACCESS.1).get("x", None).await.unwrap_err());
    assert!(error.contains("/of/mine/x") && !error.contains("X-Amz"), "{error}");
}

/// Inserts runs of delete markers that are longer than a listing page.
fn add_deleted_names(server: &Server) {
    let mut bucket = server.bucket();
    for name in bucket.names() {
        for at in 0..7 {
            // These names sort directly after the object and at the start of its folder.
            bucket.objects.insert(format!("{name}-{at}"), None);
            let (folder, _) = name.rsplit_once('/').unwrap();
            bucket.objects.insert(format!("{folder}/!{at}"), None);
        }
    }
}

#[tokio::test]
async fn empty_listing_pages_hide_no_backup() {
    let (scratch, server) = (tempfile::tempdir().unwrap(), serve(SMALL_PAGES));
    let (operator, store) = (Operator::new(scratch.path()), open(&server, ACCESS.1));
    back_up(&operator, &store, 1..5, 9).await;
    add_deleted_names(&server);
    assert_eq!(count_intact(&operator, &store).await, 4);
    let (last, content) = back_up(&operator, &store, 5..7, 2).await;
    assert_eq!(count_intact(&operator, &store).await, 2);
    assert!(operator.restore(&store, &last).await == content);
}

#[tokio::test]
async fn incomplete_listing_loses_no_backup() {
    let (scratch, server) = (tempfile::tempdir().unwrap(), serve(SMALL_PAGES));
    let (operator, store) = (Operator::new(scratch.path()), open(&server, ACCESS.1));
    back_up(&operator, &store, 1..5, 9).await;
    add_deleted_names(&server);
    server.bucket().options.stops_early = true;
    let mut content = vec![4; CHUNK_BYTES];
    let result = operator.back_up(&store, &mut content, (&vec![], 9, 1)).await;
    assert!(matches!(result, Err(RepoError::Unlisted(_))), "{result:?}");
    server.bucket().options.stops_early = false;
    assert!(count_intact(&operator, &store).await >= 4);
}

#[tokio::test]
async fn append_only_credentials_can_back_up_repeatedly() {
    let (scratch, server) = (tempfile::tempdir().unwrap(), serve(ServerOptions { may_delete: false, ..SMALL_PAGES }));
    let (operator, store) = (Operator::new(scratch.path()), open(&server, ACCESS.1));
    back_up(&operator, &store, 1..6, 9).await;
    let locks = |server: &Server| server.bucket().names().iter().filter(|name| name.contains("/locks/")).count();
    assert_eq!(locks(&server), 1, "the same one each time");
    let repository = operator.repository(&store).await.unwrap();
    let mut other = BackupWriter::begin(repository, &holder("n2")).await.expect("a released lock does not block");
    let error = other.prune_lineage(ORIGINAL_LINEAGE, keep_last(2)).await.unwrap_err();
    assert!(["failed to delete", ": AccessDenied"].iter().all(|part| error.to_string().contains(part)), "{error}");
    assert_eq!(count_intact(&operator, &store).await, 5);
    server.bucket().options.may_delete = true;
    assert_eq!(other.prune_lineage(ORIGINAL_LINEAGE, keep_last(2)).await.unwrap(), 3);
    other.close().await.unwrap();
    assert_eq!(count_intact(&operator, &store).await, 2);
}

#[tokio::test]
async fn object_lock_preserves_versions_from_before_an_attack() {
    let (scratch, server) = (tempfile::tempdir().unwrap(), serve(ServerOptions { is_locked: true, ..SMALL_PAGES }));
    let (operator, store) = (Operator::new(scratch.path()), open(&server, ACCESS.1));
    let (last, content) = back_up(&operator, &store, 1..4, 2).await;
    let version_count = server.bucket().versions.len();
    let names = server.bucket().names();
    for name in names {
        let name = name.strip_prefix("of/mine/").unwrap();
        store.put(name, b"nothing".to_vec()).await.unwrap();
        store.remove(name).await.unwrap();
    }
    assert!(operator.repository(&store).await.unwrap().list_backups().await.unwrap().0.is_empty());
    // Restore the object versions from before the attack, as `rclone copy --s3-version-at` does.
    let target = tempfile::tempdir().unwrap();
    let versions = server.bucket().versions[..version_count].to_vec();
    let before = directory(target.path());
    for (name, content) in versions {
        let name = name.strip_prefix("of/mine/").unwrap();
        match content {
            Some(content) => before.put(name, content).await.unwrap(),
            None => before.remove(name).await.unwrap(),
        }
    }
    assert!(operator.restore(&before, &last).await == content);
}
