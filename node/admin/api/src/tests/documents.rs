//! Tests for the OpenAPI document, which is checked in so that API changes show up in diffs.
#![expect(clippy::disallowed_methods, reason = "compares with a file of the source tree")]

use super::sample::SampleServer;
use crate::router::openapi_json;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../openapi.v1.json");
/// Set this variable to regenerate the file.
const REGENERATE_ENV: &str = "SMARTNODE_WRITE_OPENAPI";

#[test]
fn checked_in_document_matches_the_generated_one() {
    let generated = serde_json::to_string_pretty(crate::openapi_generator::openapi()).unwrap() + "\n";
    if std::env::var_os(REGENERATE_ENV).is_some() {
        std::fs::write(FILE, &generated).unwrap();
    }
    let checked_in = std::fs::read_to_string(FILE).unwrap_or_default();
    assert!(
        checked_in == generated,
        "openapi.v1.json is not what the code says: run this test with {REGENERATE_ENV}=1, and look at the diff"
    );
}

#[test]
fn the_document_is_openapi_3_1_and_describes_every_path_once() {
    let document: serde_json::Value = serde_json::from_str(&openapi_json()).unwrap();
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));
    let paths = document["paths"].as_object().unwrap();
    for path in ["/v1/status", "/v1/tenants/{tenant}/machines/{name}", "/v1/operations/{id}", "/v1/events"] {
        assert!(paths.contains_key(path), "{path}");
    }
    // Every reference resolves.
    let text = openapi_json();
    let schemas = document["components"]["schemas"].as_object().unwrap();
    for reference in text.split("#/components/schemas/").skip(1) {
        let name = reference.split('"').next().unwrap();
        assert!(schemas.contains_key(name), "{name}");
    }
}

#[tokio::test]
async fn openapi_document_and_metrics_are_served() {
    let server = SampleServer::new().await;
    let mut root = server.root_client();
    assert_eq!(root.get_text("/v1/openapi.json").await.unwrap(), std::fs::read_to_string(FILE).unwrap());
    let metrics = root.get_text("/metrics").await.unwrap();
    assert!(
        metrics.contains("smartnode_terms 1") && metrics.contains("smartnode_http_responses_total{status=\"200\"}")
    );
    assert!(metrics.ends_with("# EOF\n"), "{metrics}");
}
