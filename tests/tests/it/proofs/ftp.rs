//! Passive FTP between curl and pyftpdlib, through DNAT, the local proxy and another node.

use std::process::Command;

use smartnode_tests::Cluster;

const PACKAGE: &str = "/usr/lib/python3/dist-packages/pyftpdlib";

#[test]
#[ignore = "needs root and namespaces"]
fn passive_ftp_works_on_every_path() {
    let mut cluster = Cluster::with_hosts(2, "ftp");
    cluster.form_with_workers();
    cluster.add_ipv6_addresses(2);
    let library = cluster.run_on(0, "/usr/bin/python3", &["-c", "import os; print(os.path.dirname(os.__file__))"]).ok();
    cluster.run_ok(&format!("image from-host ftp /usr/bin/python3 {} {PACKAGE}", library.stdout.trim()));
    for (name, port, range, option) in [("kernel", 2121, "30000-30003", ""), ("proxy", 2122, "30004-30007", "/no-dnat")]
    {
        cluster.run_ok(&format!(
            "machine create {name} --image ftp --node n1 -p {port}:2121{option} -p {range}:{range}{option} --wait -- \
             /usr/bin/python3 -m pyftpdlib --interface :: --range {range} --directory {PACKAGE}"
        ));
    }
    cluster.wait_for_dnat(0, "tcp . 2121");
    let expected = cluster.run_on(0, "cat", &[&format!("{PACKAGE}/handlers.py")]).ok().stdout;
    for (host, port) in [(0, 2121), (0, 2122), (1, 2121)].repeat(3) {
        for address in [cluster.lab.host(host).address.to_string(), format!("[fd77::{}]", host + 1)] {
            let url = format!("ftp://{address}:{port}/handlers.py");
            let curl = || Command::new("curl").args(["-sS", "--noproxy", "*", "--max-time", "60", &url]).output();
            let output = cluster.in_network(None, curl).unwrap();
            assert!(output.status.success(), "{url}: {}", String::from_utf8_lossy(&output.stderr));
            assert!(output.stdout == expected.as_bytes(), "{url}: the download differs");
        }
    }
}
