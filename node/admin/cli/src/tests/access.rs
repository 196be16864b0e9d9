//! The commands for members, tokens and permissions.

#[test]
fn access_commands_parse() {
    let fingerprint = "ab".repeat(32);
    for line in [
        "token create --api --role deployer --service web --ttl 90d --from 10.0.0.0/8 --name ci --tenant acme",
        "token create --api --member anna",
        "token list --api -o json",
        "member add anna --tenant acme --role deployer",
        "member ls",
        "member rm anna --yes",
        "member remove anna --revoke-created --all-tenants",
        "whoami -o json",
        "can-i exec machine/web",
        &format!("context login https://cluster.example.org --fingerprint {fingerprint} --name lab"),
        "context ls",
        "context use lab",
        "context logout lab",
        "start --admin-listen 0.0.0.0:7421 --admin-tls tls.crt,tls.key",
    ] {
        let args = std::iter::once("smartnode").chain(line.split(' ')).map(Into::into);
        crate::parse(args).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}
