//! Tests of route option parsing.

use super::*;
use crate::reason::ReasonCode;

#[test]
fn options_have_one_canonical_form() {
    for (typed, stored) in [
        ("A.example  sticky timeout=1h30m protocol=grpc ", "a.example protocol=h2c timeout=90m sticky"),
        ("a.example=80 protocol=http compress=false", "a.example=80"),
        ("a.example/x open=/x/y/ strip-prefix=true", "a.example/x strip-prefix open=/x/y"),
        ("a.example open=/ preflight bearer", "a.example bearer preflight open=/"),
        ("a.example redirect=https://B.example:8443/c/", "a.example redirect=https://b.example:8443/c"),
        (r#"a header=Server: header="X:a=\"b c\" \\""#, r#"a header="Server:" header="X: a=\"b c\" \\""#),
    ] {
        assert_eq!(normalize_route(typed).unwrap().to_string(), stored);
        assert_eq!(check_routes(&[stored.to_owned()]), Ok(()));
    }
}

#[test]
fn invalid_options_name_their_rule() {
    for (text, code) in [
        ("a stiky", ReasonCode::RouteOptionName),
        ("a sticky=cookie", ReasonCode::RouteFlag),
        ("a protocol=ftp", ReasonCode::RouteProtocol),
        ("a timeout=1s timeout=2s", ReasonCode::RouteOptionOnce),
        ("a timeout=5", ReasonCode::RouteTimeout),
        ("a timeout=500ms", ReasonCode::RouteTimeout),
        ("a timeout=25h", ReasonCode::RouteTimeout),
        ("a timeout=4000000000h", ReasonCode::RouteTimeout),
        ("a redirect=javascript://b", ReasonCode::RouteRedirect),
        ("a redirect=b sticky", ReasonCode::RouteRedirectOnly),
        ("a strip-prefix", ReasonCode::RouteNeedsPath),
        ("a open=", ReasonCode::RouteOpenPath),
        ("a open=/b/../c", ReasonCode::RouteOpenPath),
        ("a/b open=/bc", ReasonCode::RouteOpenOutside),
        ("a header=\"X: 1", ReasonCode::RouteQuote),
        ("a header=\"X: 1\r\nY: 2\"", ReasonCode::RouteHeader),
        ("a header=Content-Length:0", ReasonCode::RouteFramingHeader),
        (&format!("a{}", " header=X:1".repeat(17)), ReasonCode::CountLimit),
        (&format!("a header=X:{}", "1".repeat(4_096)), ReasonCode::CountLimit),
    ] {
        assert!(normalize_route(text).unwrap_err().rule.code() == Some(code), "{text}");
    }
    assert!(check_routes(&["a=1".into(), "a=2".into()]).is_ok());
    assert!(check_routes(&["a=1".into(), "a=2 sticky".into()]).is_err());
}

fn user(cost: &str) -> String {
    format!("basic-auth=anna:$2y${cost}${}", "e".repeat(53))
}

#[test]
fn level_6_options_have_one_canonical_form_and_need_their_level() {
    let pem = rcgen::generate_simple_self_signed(["ca.example".to_owned()]).unwrap().cert.pem();
    let base64: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    let authority = [format!("protocol=h2 verify-ca=\"{pem}\""), format!("protocol=h2 verify verify-ca={base64}")];
    let pin = [
        format!("protocol=https verify-pin={} verify=B.example", ["0A"; 32].join(":")),
        format!("protocol=https verify=b.example verify-pin={}", "0a".repeat(32)),
    ];
    for (typed, stored) in [
        ("allow=192.0.2.7,FD00::/8", "allow=192.0.2.7/32 allow=fd00::/8"),
        ("burst=5 rate=60/m", "rate=60/m burst=5"),
        ("auth-header=X-User forward-auth=https://B.example", "forward-auth=https://b.example/ auth-header=x-user"),
        ("forward-auth=http://b:81/c?d=e", "forward-auth=http://b:81/c?d=e"),
        ("request-header=Host:b request-header=Cookie:", r#"request-header="Host: b" request-header="Cookie:""#),
        ("keep-header=CF-Connecting-IP", "keep-header=cf-connecting-ip"),
        ("max-body=2048KiB", "max-body=2M"),
        ("buffer=yes", "buffer"),
        ("keep-alive=false", "keep-alive=off"),
        ("keep-alive=120s", "keep-alive=2m"),
        ("allow-http verify=false access-log", "allow-http"),
        ("slash-redirect=no strip-prefix", "strip-prefix slash-redirect=off"),
        ("source=loopback access-log=false", "access-log=off source=loopback"),
        ("source=network", "source=network"),
        ("open=/b/é", "open=/b/%C3%A9"),
        ("redirect=c/é", "redirect=c/%C3%A9"),
        (user("12").as_str(), user("12").as_str()),
        (authority[0].as_str(), authority[1].as_str()),
        (pin[0].as_str(), pin[1].as_str()),
    ] {
        let route = normalize_route(&format!("a/b {typed}")).unwrap();
        assert_eq!(route.options, stored);
        assert_eq!(check_routes(&[route.to_string()]), Ok(()));
        assert_eq!(RouteSource::in_options(stored), RouteOptions::parse(stored).unwrap().source);
        assert!(needs_level_6(&route.to_string()), "{stored}");
    }
    let released = r#"protocol=h2 timeout=1s sticky compress bearer preflight open=/b header="X: 5% source=network""#;
    assert!(needs_level_6("a/%C3%A9") && !needs_level_6(&format!("a {released}")));
    assert_eq!(RouteSource::in_options(released), None);
}

#[test]
fn invalid_level_6_options_name_their_rule() {
    for (options, code) in [
        ("allow=", ReasonCode::RouteAllow),
        ("allow=10.0.0.1/8", ReasonCode::RouteAllowHostBits),
        ("rate=0/s", ReasonCode::RouteRate),
        ("rate=5/d", ReasonCode::RouteRate),
        ("rate=5/s burst=1000001", ReasonCode::RouteBurst),
        ("burst=5", ReasonCode::RouteOptionNeeds),
        ("basic-auth=anna:hunter2", ReasonCode::RouteBasicAuth),
        ("basic-auth=:hunter2", ReasonCode::RouteUserName),
        ("basic-auth=\"anna:hunter2", ReasonCode::RouteQuote),
        ("forward-auth=http://192.0.2.1/", ReasonCode::RouteForwardAuth),
        ("forward-auth=http://anna@b/", ReasonCode::RouteForwardAuth),
        ("auth-header=X-User", ReasonCode::RouteOptionNeeds),
        ("request-header=Content_Length:0", ReasonCode::RouteFramingHeader),
        ("request-header=X-Smartnode-Role:owner", ReasonCode::RouteReservedHeader),
        ("request-header=Host:", ReasonCode::RouteHostHeader),
        ("keep-header=Host", ReasonCode::RouteHeaderName),
        ("max-body=0", ReasonCode::RouteMaxBody),
        ("max-body=99999999999T", ReasonCode::RouteMaxBody),
        ("keep-alive=5", ReasonCode::RouteKeepAlive),
        ("source=host", ReasonCode::RouteSourceName),
        ("verify", ReasonCode::RouteOptionNeeds),
        ("protocol=h2 verify-ca=AAAA", ReasonCode::RouteVerifyCa),
        ("protocol=h2 verify-pin=0a", ReasonCode::RouteVerifyPin),
        ("redirect=b buffer", ReasonCode::RouteRedirectOnly),
        (user("13").as_str(), ReasonCode::RouteBcryptCost),
        ("allow=::1 ".repeat(65).as_str(), ReasonCode::CountLimit),
    ] {
        let error = normalize_route(&format!("a {options}")).unwrap_err();
        assert!(error.rule.code() == Some(code) && !error.to_string().contains("hunter2"), "{options}: {error}");
    }
    assert_eq!(normalize_route("a/b%2Fc=80").unwrap_err().rule.code(), Some(ReasonCode::RoutePath));
}

#[test]
fn hashes_and_request_header_values_can_be_hidden() {
    let text = format!("a sticky {} request-header=\"X-Key: b c\" buffer", user("10"));
    assert_eq!(hide_route_secrets(&text).unwrap(), "a sticky basic-auth=anna:- request-header=\"X-Key: -\" buffer");
    assert_eq!(hide_route_secrets("a basic-auth=anna:plain").unwrap(), "a -");
    assert_eq!(hide_route_secrets("a sticky"), None);
}
