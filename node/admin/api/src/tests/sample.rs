//! One route for each kind of request and response that the server supports, with fixed data: the secret `db`, the
//! machine and the service `web`, and the events 6 to 10.

use std::ops::Deref;
use std::sync::{Arc, Mutex, Weak};

use axum::body::Bytes;
use fabric::model::{self, ImageRecord, ImageSource};
use fabric::{Code, Digest, NodeId};
use futures_util::{StreamExt, stream};
use smartnode_api_types::freshness::{PendingRevocation, note_revocation};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::backend::{Archive, Duplex, EventView, One, Page, Query, Read, Result, Write};
use crate::failure::Failure;
use crate::frames::ExecFrame;
use crate::handler::*;
use crate::ops;
use crate::stub::{TestServer, name};
use crate::types::{
    Exec, Image, ItemResponse, List, LogLine, Machine, Secret, Service, ServiceChanges, ServiceView, SetSecret,
    UpdateService, UpdatedService, WhoAmI,
};

/// The oldest cursor that the event stream can resume from.
const OLDEST_CURSOR: u64 = 5;

/// Records the options of requests.
#[derive(Default)]
pub(crate) struct Sample {
    pub queries: Mutex<Vec<Query>>,
    pub reads: Mutex<Vec<Read>>,
    pub writes: Mutex<Vec<Write>>,
    failure: Mutex<Option<Failure>>,
}

pub(crate) struct SampleServer {
    pub sample: Arc<Sample>,
    server: TestServer,
}

impl SampleServer {
    pub(crate) async fn new() -> Self {
        let sample = Arc::new(Sample::default());
        let server = TestServer::with_routes(routes(&Arc::downgrade(&sample))).await;
        SampleServer { sample, server }
    }
}

impl Deref for SampleServer {
    type Target = TestServer;

    fn deref(&self) -> &TestServer {
        &self.server
    }
}

fn routes(handle: &Weak<Sample>) -> Vec<Route> {
    vec![
        bind_method(ops::WhoAmI, handle, Sample::who_am_i),
        bind_method(ops::GetMetrics, handle, Sample::metrics),
        bind_method(ops::RevokeApiToken, handle, Sample::revoke_token),
        bind_method(ops::ListSecrets, handle, Sample::list_secrets),
        bind_method(ops::ListMachines, handle, Sample::list_machines),
        bind_method(ops::GetSecret, handle, Sample::get_secret),
        bind_method(ops::SetSecret, handle, Sample::set_secret),
        bind_method(ops::GetService, handle, Sample::get_service),
        bind_method(ops::UpdateService, handle, Sample::update_service),
        bind_method(ops::ImportImage, handle, Sample::import),
        bind_method(ops::ExportImage, handle, Sample::export),
        bind_method(ops::StreamEvents, handle, Sample::events),
        bind_method(ops::GetMachineLogs, handle, Sample::logs),
        bind_method(ops::Exec, handle, Sample::exec),
        bind_method(ops::ExecByWebsocket, handle, Sample::terminal),
        bind_method(ops::ForwardPort, handle, Sample::forward),
    ]
}

impl Sample {
    /// Fails the next read or write of a secret.
    pub(crate) fn fail_next(&self, failure: Failure) {
        *self.failure.lock().unwrap() = Some(failure);
    }

    fn take_failure(&self) -> Result<()> {
        self.failure.lock().unwrap().take().map_or(Ok(()), Err)
    }

    async fn who_am_i(self: Arc<Self>, read: Read) -> Result<Json<WhoAmI>> {
        let role = Some(read.caller.role.into());
        Ok(Json(WhoAmI {
            subject: read.caller.subject,
            role,
            tenant: None,
            token: None,
            user_id: None,
            grants: vec![],
        }))
    }

    async fn metrics(self: Arc<Self>, api: ApiState, _: Read) -> Result<Response> {
        Ok(metrics_response(&api, "# TYPE smartnode_terms gauge\nsmartnode_terms 1\n".into()))
    }

    async fn revoke_token(self: Arc<Self>, _: Write) -> Result<StatusCode> {
        note_revocation(PendingRevocation::new(vec!["n3".to_owned()], Some(1_800_000_000_000)));
        Ok(StatusCode::NO_CONTENT)
    }

    async fn list_secrets(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<Secret>>> {
        api.authorize_tenant(&read.caller, &tenant)?;
        self.queries.lock().unwrap().push(query);
        let page = Page {
            items: vec![secret()],
            has_more: false,
            staleness_ms: 4,
            unreachable: vec![name("n3")],
            partial: false,
        };
        Ok(Json(List::from_page(page, |secret| secret.name.clone())))
    }

    async fn list_machines(self: Arc<Self>, _: Read, query: Query) -> Result<Json<List<Machine>>> {
        self.queries.lock().unwrap().push(query);
        Ok(Json(List {
            items: vec![],
            next_cursor: None,
            staleness_ms: 4,
            unreachable: Default::default(),
            partial: false,
        }))
    }

    async fn get_secret(self: Arc<Self>, read: Read, path: ResourcePath) -> Result<WithEtag<ItemResponse<Secret>>> {
        self.reads.lock().unwrap().push(read);
        self.take_failure()?;
        if path.1 != "db" {
            return Err(Failure::not_found("secret", &path.1));
        }
        Ok(WithEtag::ok(1, ItemResponse::from_one(single_item(secret()))))
    }

    async fn set_secret(self: Arc<Self>, write: Write, _: JsonBody<SetSecret>) -> Result<WithEtag<Secret>> {
        self.writes.lock().unwrap().push(write);
        self.take_failure()?;
        Ok(WithEtag::ok(1, secret()))
    }

    async fn get_service(self: Arc<Self>, _: Read) -> Result<Json<ItemResponse<Service>>> {
        Ok(Json(ItemResponse::from_one(single_item(service()))))
    }

    async fn update_service(
        self: Arc<Self>,
        _: Write,
        JsonBody(update): JsonBody<UpdateService>,
    ) -> Result<Json<UpdatedService>> {
        let before = service();
        let spec = update.applied_to(&before.spec).map_err(|error| invalid_json(&error))?;
        let changes = ServiceChanges::between(&before.spec, &spec);
        Ok(Json(UpdatedService { service: Service { spec, ..before }, changes }))
    }

    async fn import(self: Arc<Self>, api: ApiState, write: Write, body: Body) -> Result<Json<Image>> {
        let slot = api.stream_slot(&write.caller)?;
        let size_bytes = stream_body(body, u64::MAX, |archive| slot.run_until_revoked(measure(archive))).await?;
        let record = ImageRecord {
            tenant: name("acme"),
            name: name("app"),
            digest: Digest::of(b"image"),
            size_bytes,
            created_ms: 1,
            revision: 1,
            source: ImageSource::default(),
        };
        Ok(Json(record.into()))
    }

    /// Only the archive of the image `http` is complete.
    async fn export(self: Arc<Self>, api: ApiState, read: Read, path: ResourcePath) -> Result<Response> {
        let end =
            if path.1 == "http" { Ok(Bytes::from("end")) } else { Err(std::io::Error::other("disk unavailable")) };
        let archive = stream::iter([Ok(Bytes::from("an archive's ")), end]).boxed();
        Ok(download("application/x-tar", archive, api.stream_slot(&read.caller)?))
    }

    async fn events(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::StreamEvents>,
        headers: HeaderMap,
    ) -> Result<Response> {
        let request = EventRequest::parse(&api, read, &params, &headers)?;
        let since: u64 = request.since.as_ref().map_or(OLDEST_CURSOR, |cursor| cursor.parse().unwrap());
        if since < OLDEST_CURSOR {
            return Err(Failure::new(Code::ExpiredCursor, "events before 5 have expired"));
        }
        let events = stream::iter((since + 1..=10).map(|at| Ok(sample_event(at)))).boxed();
        Ok(request.respond(api, events, |_| None))
    }

    /// A followed log ends with the loss of the machine's node.
    async fn logs(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetMachineLogs>,
        path: ResourcePath,
    ) -> Result<Response> {
        find_machine(&path)?;
        let query = parse_log_query(&params, 1_800_000_000_000)?;
        let lines = (0..10u64).map(|at| Ok(LogLine::new(at, at == 9, format!("line {at}"), false)));
        let lines: Vec<_> = lines.skip(10 - query.tail.unwrap_or(10).min(10)).collect();
        let lost = query.follow.then(|| Err(Failure::unreachable("node n1 is not responding")));
        let lines = stream::iter(lines).chain(stream::iter(lost)).boxed();
        Ok(log_response(&api, &read, lines, api.stream_slot(&read.caller)?))
    }

    async fn exec(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
        request: UpgradeRequest,
    ) -> Result<Response> {
        let (upgrade, exec) = PendingUpgrade::with_body::<Exec>(request).await?;
        find_machine(&path)?;
        Ok(upgrade.relay(api.stream_slot(&read.caller)?, run_command(exec.argv.len() as i32)))
    }

    async fn terminal(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
        mut request: UpgradeRequest,
    ) -> Result<Response> {
        let upgrade = PendingWebSocket::take(&mut request)?;
        let machine = find_machine(&path).map(|()| run_command(0));
        Ok(upgrade.relay(&api, &read.caller, api.stream_slot(&read.caller)?, machine))
    }

    /// Responds only after the client has closed its half of the connection.
    async fn forward(self: Arc<Self>, api: ApiState, read: Read, mut request: UpgradeRequest) -> Result<Response> {
        let upgrade = PendingUpgrade::take(&mut request)?;
        let (client, mut server) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            let mut all = String::new();
            server.read_to_string(&mut all).await.unwrap();
            server.write_all(format!("80:{all}").as_bytes()).await.unwrap();
        });
        Ok(upgrade.forward(api.stream_slot(&read.caller)?, Box::new(client)))
    }
}

fn single_item<T>(item: T) -> One<T> {
    One { item, staleness_ms: 4, unreachable: vec![] }
}

fn sample_event(at: u64) -> EventView {
    EventView {
        alert: None,
        cursor: at.to_string(),
        at_ms: at,
        stamp_ms: at,
        kind: "machine-created".into(),
        tenant: if at.is_multiple_of(2) { Some(name("acme")) } else { None },
        subject: format!("m{at}"),
        actor: None,
        message: "made\nhere".into(),
    }
}

fn secret() -> Secret {
    Secret {
        name: "db".into(),
        version: 1,
        earlier: vec![],
        matching_versions: None,
        used_by: vec![],
        created_ms: 1,
        changed_ms: 1,
        revision: 1,
    }
}

/// A service with one replica, pinned to `n2`.
fn service() -> Service {
    let node = NodeId([2; 32]);
    let machine = model::MachineSpec { pinned: Some(node), ..model::MachineSpec::new(name("http")) };
    let spec = model::ServiceSpec { replicas: 1, ..model::ServiceSpec::new(machine) };
    Service::from(ServiceView {
        record: model::ServiceRecord::new((name("acme"), name("web")), spec, Digest::of(b"image"), 1),
        node_names: [(node, name("n2"))].into(),
        desired_count: 1,
        machines: vec![],
        addresses: Default::default(),
        metric: None,
        image_reference: None,
    })
}

fn find_machine(path: &ResourcePath) -> Result<()> {
    if path.1 == "web" { Ok(()) } else { Err(Failure::not_found("machine", &path.1)) }
}

/// Returns the size of an archive. Rejects one that starts with `bad`.
async fn measure(mut archive: Archive) -> Result<u64> {
    let cut_off = |error: std::io::Error| Failure::malformed("archive", "cut off", error.to_string());
    let mut content = Vec::new();
    archive.read_to_end(&mut content).await.map_err(cut_off)?;
    if content.starts_with(b"bad") {
        return Err(Failure::invalid("archive", "bad", "an OCI layout"));
    }
    Ok(content.len() as u64)
}

/// Echoes its input in upper case, and exits at the end of the input.
fn run_command(exit_code: i32) -> Duplex {
    let (client, mut server) = tokio::io::duplex(4096);
    tokio::spawn(async move {
        while let Ok(Some(ExecFrame::Stdin(bytes))) = ExecFrame::read(&mut server).await {
            if bytes.is_empty() {
                break;
            }
            ExecFrame::Stdout(bytes.to_ascii_uppercase()).write(&mut server).await.unwrap();
        }
        ExecFrame::Stderr(b"bye".to_vec()).write(&mut server).await.unwrap();
        ExecFrame::Exit(exit_code).write(&mut server).await.unwrap();
    });
    Box::new(client)
}
