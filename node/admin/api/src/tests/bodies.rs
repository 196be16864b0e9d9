//! Request bodies, parsed and validated as their handlers do.

use fabric::{Code, TokenId};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::backend::Result;
use crate::extract::parse_body;
use crate::failure::{Class, Failure};
use crate::limits::API_JSON_ALLOWANCE_BYTES;
use crate::stub::name;
use crate::types::{
    CopyFiles, CreateMachine, CreateNetwork, CreateService, CreateToken, Exec, MoveMachine, NewTokenResponse, Problem,
    PullImage, PutCertificate, ServiceSpec, Token, UpdateService, format_rules,
};

fn parse<T: DeserializeOwned>(body: &Value) -> Result<T> {
    parse_body(body.to_string().as_bytes(), API_JSON_ALLOWANCE_BYTES)
}

/// The error of a body that fails to parse or to validate.
fn refusal<T: DeserializeOwned, V>(body: &Value, validate: impl FnOnce(T) -> Result<V>) -> Failure {
    let Err(failure) = parse(body).and_then(validate) else { panic!("{body} was accepted") };
    assert_eq!((failure.class, failure.class.http_status()), (Class::Invalid, 422), "{body}: {failure}");
    failure
}

#[test]
fn invalid_machine_names_the_field() {
    let long = "x".repeat(64);
    let cases = [
        (json!({"name": "web", "spec": {"image": "i", "colour": "red"}}), "colour", Code::UnknownField),
        (json!({"name": "web", "spec": {"image": "i"}, "colour": 1}), "colour", Code::UnknownField),
        (json!({"name": "web", "spec": {}}), "image", Code::Invalid),
        (json!({"name": "Web!", "spec": {"image": "i"}}), "name", Code::Invalid),
        (json!({"name": long, "spec": {"image": "i"}}), "name", Code::Invalid),
        (json!({"name": "web", "spec": {"image": "i", "memory_bytes": 1}}), "memory_bytes", Code::Invalid),
        (json!({"name": "web", "spec": {"image": "i", "cpu_millis": 0}}), "cpu_millis", Code::Invalid),
        (json!({"name": "web", "spec": {"image": "i", "command": vec!["x"; 300]}}), "command", Code::Invalid),
        (json!({"name": "web", "spec": {"image": "i", "labels": {"a b": "c"}}}), "labels", Code::Invalid),
        (json!({"name": "web", "desired": "deleted", "spec": {"image": "i"}}), "desired", Code::Invalid),
    ];
    for (body, field, code) in cases {
        let problem = Problem::from(&refusal(&body, |machine: CreateMachine| machine.into_model(None)));
        assert_eq!((problem.field.as_deref(), &problem.code), (Some(field), &code), "{body}");
        assert!(problem.detail.len() < 400);
    }
}

#[test]
fn network_is_normalized_or_names_the_field() {
    let body = json!({"name": "lan", "subnets": ["10.0.0.0/24", "fd00::/64"], "firewall": ["deny in icmp"]});
    let network = parse::<CreateNetwork>(&body).unwrap().into_model().unwrap();
    assert_eq!((network.subnets.len(), network.mtu), (2, None));
    assert_eq!(format_rules(&network.firewall), ["deny in icmp from any"]);
    let cases = [
        (json!({"name": "lan", "subnets": ["10.0.0.1/24"]}), "subnets"),
        (json!({"name": "lan", "subnets": ["10.0.0.0/24", "10.1.0.0/24"]}), "subnets"),
        (json!({"name": "lan", "subnets": ["127.0.0.0/8"]}), "subnets"),
        (json!({"name": "lan", "subnets": ["10.0.0.0/24"], "mtu": 10}), "mtu"),
        (json!({"name": "lan", "subnets": ["10.0.0.0/24"], "firewall": ["permit all"]}), "firewall"),
    ];
    for (body, field) in cases {
        let refusal = refusal(&body, CreateNetwork::into_model).refusal;
        assert_eq!((refusal.field.as_deref(), &refusal.code), (Some(field), &Code::Invalid), "{body}");
    }
}

#[test]
fn invalid_service_names_the_field() {
    let machine = json!({"image": "http"});
    let scaling_by = |name: &str, target: i32| {
        let metric = json!({"name": name, "target": target});
        json!({"min": 1, "max": 2, "cpu_percent": 60, "metric": metric})
    };
    for (spec, field) in [
        (json!({"machine": machine, "replicas": 5_000}), "replicas"),
        (json!({"machine": machine, "scaling": {"min": 3, "max": 2, "cpu_percent": 60}}), "scaling"),
        (json!({"machine": machine, "scaling": scaling_by("queue length", 100)}), "metric.name"),
        (json!({"machine": machine, "scaling": scaling_by("queue_length", -1)}), "metric.target"),
        (json!({"machine": machine, "job": {"schedule": "0 25 * * *"}}), "schedule"),
        (json!({"machine": machine, "colour": "red"}), "colour"),
    ] {
        let body = json!({"name": "web", "spec": spec});
        let failure = refusal(&body, |service: CreateService| service.into_model(None));
        assert_eq!(failure.refusal.field.as_deref(), Some(field), "{failure}");
    }
}

#[test]
fn service_share_is_set_and_removed() {
    let mut spec: ServiceSpec = parse(&json!({"machine": {"image": "http"}})).unwrap();
    for share in [json!({"from": 0, "to": 90}), Value::Null] {
        let update: UpdateService = parse(&json!({"spec": {"share": share}})).unwrap();
        let stored = update.applied_to(&spec).unwrap().into_model(&name("web"), None).unwrap();
        spec = ServiceSpec::from_model(stored, None);
        assert_eq!(json!(spec.share), share);
    }
}

#[test]
fn join_token_is_validated_and_comes_with_its_command() {
    for bad in [json!({"uses": 0}), json!({"ttl_ms": 1}), json!({"ttl_ms": 1u64 << 50}), json!({"role": "king"})] {
        refusal(&bad, |token: CreateToken| token.validate());
    }
    let new = parse::<CreateToken>(&json!({"role": "worker", "uses": 3})).unwrap().validate().unwrap();
    let id = TokenId([7; 8]).to_string();
    let view = Token { id, role: new.role.into(), expires_ms: 1, uses_left: new.uses, created_ms: 0 };
    let created = NewTokenResponse::new(view, "sn1-secret".into(), &["10.0.0.1:7420".into(), "10.0.0.2:7420".into()]);
    assert_eq!(created.join, "smartnode join 10.0.0.1:7420 10.0.0.2:7420 --token sn1-secret");
}

#[test]
fn other_invalid_bodies_are_refused() {
    let exec = refusal(&json!({"argv": []}), |exec: Exec| exec.validate());
    assert_eq!(exec.refusal.field.as_deref(), Some("argv"));
    let copy = refusal(&json!({"path": "srv"}), |files: CopyFiles| files.validate());
    assert_eq!(copy.refusal.field.as_deref(), Some("path"));
    let pull = refusal(&json!({"reference": "x", "token": "x"}), |_: PullImage| Ok(()));
    assert_eq!(pull.refusal.code, Code::UnknownField);
    let outage = refusal(&json!({"max_outage_ms": 7_200_000}), |request: MoveMachine| request.max_outage());
    assert_eq!(outage.refusal.code, Code::Invalid);
    refusal(&json!({"chain": "chain"}), |_: PutCertificate| Ok(()));
}
