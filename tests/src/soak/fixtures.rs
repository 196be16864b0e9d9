//! The files in the working directory of the commands.
#![expect(clippy::disallowed_methods, reason = "writes fixture files")]

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::json;

use super::monitor;

/// The content of the file that the compose project uploads.
pub(super) const UPLOAD: &str = "uploaded content";
/// Responds with the variable or secret that the path names.
const APP: &str =
    "export default { fetch: (request, env) => new Response(String(env[new URL(request.url).pathname.slice(1)])) };";

/// The command of every machine.
pub(super) fn writer(tenant: &str, monitor: IpAddr) -> Vec<String> {
    let program = ["/usr/bin/perl", "-e", include_str!("writer.pl"), tenant].map(str::to_owned);
    [&program[..], &[monitor.to_string(), monitor::PORT.to_string(), libc::SYS_gettimeofday.to_string()]].concat()
}

/// The command of a machine in a chaos run: the writer, with `probe.pl` before it and `name` as the first argument.
pub(super) fn probe(name: &str, tenant: &str, monitor: IpAddr) -> Vec<String> {
    let mut command = writer(tenant, monitor);
    let arguments = command.split_off(3);
    command.insert(1, "-e".to_owned());
    command.insert(2, include_str!("probe.pl").to_owned());
    command.push(name.to_owned());
    command.extend(arguments);
    command
}

pub(super) fn write(directory: &Path, monitor: IpAddr) -> anyhow::Result<()> {
    let escape = |word: &String| word.replace('$', "$$").replace("TENANT", "${SMARTNODE_TENANT}");
    let command: Vec<String> = writer("TENANT", monitor).iter().map(escape).collect();
    let project = |version: &str| {
        let service = |volume: &str| {
            json!({
                "image": "base", "pull_policy": "never", "command": command,
                "volumes": [volume], "environment": {"VERSION": version},
            })
        };
        let services = json!({"db": service("data:/v/shop-data"), "upload": service("./upload:/upload:ro")});
        json!({"name": "shop", "services": services, "volumes": {"data": {"x-size": "16MiB"}}}).to_string()
    };
    let dump = |word: &str| {
        format!(
            "DROP TABLE IF EXISTS notes;\nCREATE TABLE notes (text);\nINSERT INTO notes VALUES ('the {word} dump');\n"
        )
    };
    let keys = |word: &str| json!([{"key": "imported", "value": word}]).to_string();
    let certificate = rcgen::generate_simple_self_signed(["a.test".to_owned()])?;
    for (name, content) in [
        ("app/index.js", APP.to_owned()),
        ("app/migrations/0001_rows.sql", "CREATE TABLE rows (number);".to_owned()),
        ("context/Dockerfile", "FROM scratch\nCOPY Dockerfile /\nARG WORD\nENV WORD=$WORD\n".to_owned()),
        ("first.sql", dump("first")),
        ("second.sql", dump("second")),
        ("first.json", keys("first")),
        ("second.json", keys("second")),
        ("upload/file", UPLOAD.to_owned()),
        ("v1.yaml", project("1")),
        ("v2.yaml", project("2")),
        ("short.txt", "one short line".to_owned()),
        ("lines.txt", "first line\nsecond line".to_owned()),
        ("long.txt", "0123456789".repeat(500)),
        ("cert.pem", certificate.cert.pem()),
        ("key.pem", certificate.signing_key.serialize_pem()),
    ] {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap_or(directory))?;
        fs::write(&path, content)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    }
    Ok(())
}

/// The URL of a git repository with the catalog entry `wiki`, which is created on first use.
pub(super) fn catalog(directory: &Path) -> String {
    let path = directory.join("catalog");
    if !path.exists() {
        let entry = json!({"x-catalog": {"description": "Wiki"}, "services": {"web": {"image": "base"}}});
        fs::create_dir_all(path.join("wiki")).expect("a directory");
        fs::write(path.join("wiki/compose.yaml"), entry.to_string()).expect("a file");
        let script = "git init -q && git add . && git -c user.name=soak -c user.email=soak@example.org commit -qm wiki";
        let status = std::process::Command::new("sh").args(["-c", script]).current_dir(&path).status();
        assert!(status.is_ok_and(|status| status.success()), "git failed in {}", path.display());
    }
    format!("file://{}", path.display())
}
