//! The client headers that an app receives on Deno and Bun. Node.js runs their script, and imitates their connections.
#![expect(clippy::disallowed_methods, reason = "writes an app and runs real processes")]

use std::fs;
use std::process::Command;

use smartnode_tests::{CommandOutput, smartnode};

const APP: &str = "export default { fetch: (request) => new Response([...request.headers].join(' ')) };";
/// Prints what the app receives from each peer in the arguments, on Deno and then on Bun.
const DRIVER: &str = r#"
    import server from "./out/serve.js";
    const headers = {
      "x-forwarded-for": "198.51.100.1",
      "cf-connecting-ip": "198.51.100.2",
      "cf-access-authenticated-user-email": "boss",
    };
    for (const address of process.argv.slice(2)) {
      for (const connection of [{ remoteAddr: { hostname: address } }, { requestIP: () => ({ address }) }]) {
        console.log(await server.fetch(new Request("http://app/", { headers }), connection).text());
      }
    }
"#;

#[test]
#[ignore = "needs Node.js"]
fn only_trusted_peers_describe_the_client_on_deno_and_bun() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("app")).unwrap();
    for (name, text) in [("app/main.js", APP), ("driver.js", DRIVER), ("package.json", r#"{"type": "module"}"#)] {
        fs::write(directory.path().join(name), text).unwrap();
    }
    let run = |command: &mut Command| {
        CommandOutput::from_output(&command.current_dir(directory.path()).output().unwrap()).ok().stdout
    };
    run(Command::new(smartnode()).args(["app", "export", "app", "--to", "out"]));
    let received = |peer: &str| {
        let proxies = "10.1.0.0/16, fd00::7,10.0.0.0/33";
        run(Command::new("node").args(["driver.js", peer]).env("SMARTNODE_TRUSTED_PROXIES", proxies))
    };
    for peer in ["127.0.0.1", "::1", "10.1.255.1", "::ffff:10.1.0.1", "fd00::7"] {
        let line =
            "cf-access-authenticated-user-email,boss cf-connecting-ip,198.51.100.1 x-forwarded-for,198.51.100.1\n";
        assert_eq!(received(peer), line.repeat(2), "{peer}");
    }
    for peer in ["10.2.0.1", "192.0.2.1", "fd00::8", "a01::1"] {
        let line = format!("cf-connecting-ip,{peer} x-forwarded-for,{peer} x-real-ip,{peer}\n");
        assert_eq!(received(peer), line.repeat(2));
    }
}
