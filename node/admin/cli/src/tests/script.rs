//! Scripted responses, for the cases that a real node cannot produce on demand, and to see what a command sends.
//! `tests/tests/it/api_routes.rs` runs commands against a real node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use fabric::model::{self, Desired, ImageRecord, ImageSource, MachineRecord, MachineState, MachineStatus, Placement};
use fabric::{Code, Digest, IdempotencyKey, MachineId, NodeId, OperationId, Refusal};
use futures_util::{StreamExt, stream};
use smartnode_api::handler::*;
use smartnode_api::stub::{TestServer, name};
use smartnode_api_types::backend::{MachineView, One, OperationState, OperationView, Read, Result, Write};
use smartnode_api_types::client::Address;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateMachine, Image, ItemResponse, List, Machine, Operation, Service, ServiceView};
use smartnode_settings::error::CliError;

use crate::dispatch;
use crate::session::Session;

/// Has every image and the service `web`. Its machines exit at once, and their logs are cut off.
#[derive(Default)]
pub(super) struct Script {
    pub machines: Mutex<BTreeMap<String, MachineRecord>>,
    /// The idempotency keys of the requests to create a machine.
    pub keys: Mutex<Vec<Option<IdempotencyKey>>>,
    exit_code: i32,
}

pub(super) struct ScriptedNode {
    pub script: Arc<Script>,
    pub server: TestServer,
}

impl ScriptedNode {
    /// Machines exit with `exit_code`.
    pub(super) async fn new(exit_code: i32) -> Self {
        let script = Arc::new(Script { exit_code, ..Script::default() });
        let server = TestServer::with_routes(routes(&Arc::downgrade(&script))).await;
        ScriptedNode { script, server }
    }

    /// Runs a command line, with root permissions unless it contains `--admin`.
    pub(super) async fn run(&self, line: &str) -> std::result::Result<u8, CliError> {
        let mut cli = super::parse(&format!("--quiet --tenant acme {line}")).unwrap();
        cli.global.admin.get_or_insert(Address::Unix(self.server.socket()));
        let mut session = Session::new(cli.global)?;
        if !line.contains("--admin") {
            let key = session.client.idempotency_key.take();
            session.client = self.server.root_client();
            session.client.idempotency_key = key;
        }
        dispatch::run_client(session, cli.command).await
    }

    pub(super) fn spec_of(&self, machine: &str) -> model::MachineSpec {
        self.script.machines.lock().unwrap()[machine].spec.clone()
    }
}

fn routes(handle: &Weak<Script>) -> Vec<Route> {
    vec![
        bind_method(ops::ListImages, handle, Script::list_images),
        bind_method(ops::ExportImage, handle, Script::export_image),
        bind_method(ops::ListServices, handle, Script::list_services),
        bind_method(ops::GetService, handle, Script::get_service),
        bind_method(ops::CreateMachine, handle, Script::create_machine),
        bind_method(ops::GetMachine, handle, Script::get_machine),
        bind_method(ops::StopMachine, handle, Script::change_machine),
        bind_method(ops::RestartMachine, handle, Script::change_machine),
        bind_method(ops::DeleteMachine, handle, Script::delete_machine),
        bind_method(ops::GetMachineLogs, handle, Script::logs),
        bind_method(ops::GetOperation, handle, Script::get_operation),
    ]
}

impl Script {
    fn find(&self, machine: &str) -> Result<Machine> {
        let record = self.machines.lock().unwrap().get(machine).cloned();
        let record = record.ok_or_else(|| Failure::not_found("machine", machine))?;
        let exit_code = Some(self.exit_code);
        Ok(Machine::from(MachineView {
            status: Some(MachineStatus { exit_code, ..MachineStatus::new(record.id, 1, MachineState::Exited) }),
            record: MachineRecord { exit_code, ..record },
            node: Some(name("n1")),
            pinned_node: None,
            moving_to: None,
            image_reference: None,
            is_over_budget: false,
            lacks_requirement: false,
            awaits_verification: false,
        }))
    }

    async fn list_images(self: Arc<Self>, params: Params<ops::ListImages>) -> Result<Json<List<Image>>> {
        let wanted: Option<String> = params.get(ops::ListImagesQuery::REFERENCE, "an image name")?;
        let record = ImageRecord {
            tenant: name("acme"),
            name: name(&wanted.unwrap()),
            digest: Digest::of(b"image"),
            size_bytes: 1,
            created_ms: 1,
            revision: 1,
            source: ImageSource::default(),
        };
        let items = vec![record.into()];
        Ok(Json(List { items, next_cursor: None, staleness_ms: 0, unreachable: Default::default(), partial: false }))
    }

    /// Only the archive of the image `http` is complete.
    async fn export_image(self: Arc<Self>, api: ApiState, read: Read, path: ResourcePath) -> Result<Response> {
        let end =
            if path.1 == "http" { Ok(Bytes::from("end")) } else { Err(std::io::Error::other("disk unavailable")) };
        let archive = stream::iter([Ok(Bytes::from("an archive's ")), end]).boxed();
        Ok(download("application/x-tar", archive, api.stream_slot(&read.caller)?))
    }

    async fn list_services(self: Arc<Self>, _: Read) -> Result<Json<List<Service>>> {
        Ok(Json(List {
            items: vec![],
            next_cursor: None,
            staleness_ms: 0,
            unreachable: Default::default(),
            partial: false,
        }))
    }

    async fn get_service(self: Arc<Self>, path: ResourcePath) -> Result<Json<ItemResponse<Service>>> {
        if path.1 != "web" {
            return Err(Failure::not_found("service", &path.1));
        }
        let pairs = |pairs: [(&str, &str); 2]| pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let machine = model::MachineSpec {
            command: vec!["/bin/http".into()],
            env: pairs([("A", "1"), ("B", "1")]).into(),
            publish: vec![model::Publish { ip: None, host_port: 8080, machine_port: 80 }],
            labels: pairs([(model::SERVICE_LABEL, "web"), ("team", "a")]).into(),
            ..model::MachineSpec::new(name("http"))
        };
        let key = (name("acme"), name("web"));
        let record = model::ServiceRecord::new(key, model::ServiceSpec::new(machine), Digest::of(b"image"), 1);
        let item = ServiceView {
            record,
            node_names: Default::default(),
            desired_count: 0,
            machines: vec![],
            addresses: Default::default(),
            metric: None,
            image_reference: None,
        };
        Ok(Json(ItemResponse::from_one(One { item, staleness_ms: 0, unreachable: vec![] })))
    }

    async fn create_machine(
        self: Arc<Self>,
        write: Write,
        JsonBody(request): JsonBody<CreateMachine>,
    ) -> Result<Json<Machine>> {
        self.keys.lock().unwrap().push(write.idempotency);
        let machine = request.name.clone();
        if self.find(&machine).is_ok() {
            return Err(Failure::new(Code::Exists, format!("machine {machine} already exists")));
        }
        let new = request.into_model(None)?;
        let placement = Placement {
            node: NodeId([1; 32]),
            epoch: 1,
            since_ms: 1,
            confirmed: true,
            needs_new_disk: false,
            previous: None,
            active_move: None,
        };
        let record =
            MachineRecord::new((MachineId([1; 16]), name("acme"), new.name), new.spec, Digest::of(b"image"), 1);
        let record = MachineRecord { desired: new.desired, epoch: 1, placement: Some(placement), ..record };
        self.machines.lock().unwrap().insert(machine.clone(), record);
        self.find(&machine).map(Json)
    }

    /// A deletion completes when a client waits for it.
    async fn get_machine(
        self: Arc<Self>,
        params: Params<ops::GetMachine>,
        path: ResourcePath,
    ) -> Result<OrNoContent<Json<ItemResponse<Machine>>>> {
        if params.get::<String>(ops::WaitOptions::WAIT, "a state")?.as_deref() == Some("gone") {
            self.machines.lock().unwrap().retain(|_, record| record.desired != Desired::Deleted);
            return Ok(OrNoContent(None));
        }
        let item = self.find(&path.1)?;
        Ok(OrNoContent(Some(Json(ItemResponse { item, staleness_ms: 0, unreachable: Default::default() }))))
    }

    async fn change_machine(self: Arc<Self>, path: ResourcePath) -> Result<Json<Machine>> {
        self.find(&path.1).map(Json)
    }

    async fn delete_machine(self: Arc<Self>, path: ResourcePath) -> Result<Json<Machine>> {
        let machine = self.find(&path.1)?;
        self.machines.lock().unwrap().remove(&path.1);
        Ok(Json(machine))
    }

    async fn logs(self: Arc<Self>, api: ApiState, read: Read) -> Result<Response> {
        let lines = stream::iter([Err(Failure::unreachable("node n1 is not responding"))]).boxed();
        Ok(log_response(&api, &read, lines, api.stream_slot(&read.caller)?))
    }

    async fn get_operation(self: Arc<Self>, _: Read) -> Result<Json<Operation>> {
        let error = Some(Refusal::new(Code::Capacity, "n2 is full"));
        Ok(Json(OperationView { state: OperationState::Failed, error, ..running_move() }.into()))
    }
}

/// A move that has failed by the time a client asks for it.
pub(super) fn running_move() -> OperationView {
    OperationView {
        notes: Vec::new(),
        version: None,
        id: OperationId([9; 16]),
        kind: "move".into(),
        tenant: Some(name("acme")),
        subject: "web".into(),
        state: OperationState::Running,
        phase: "sync".into(),
        progress_permille: 500,
        progress: None,
        predicted_outage_ms: Some(300),
        outage_ms: None,
        moves: vec![],
        volumes: vec![],
        created_ms: 1,
        updated_ms: 2,
        error: None,
    }
}
