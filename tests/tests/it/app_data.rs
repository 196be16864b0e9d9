//! An app's data moves between `app dev` and a cluster, in wrangler's formats.
#![expect(clippy::disallowed_methods, reason = "writes the project and its data")]

use std::fs;
use std::path::PathBuf;

use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, wrangler};

const CONFIG: &str = "name = 'shop'
main = 'main.js'
compatibility_date = '2025-06-01'
d1_databases = [{ binding = 'DB', database_name = 'shop', database_id = 'a' }]
kv_namespaces = [{ binding = 'CARTS', id = 'b' }]
r2_buckets = [{ binding = 'FILES', bucket_name = 'files' }]";

struct Project {
    cluster: Cluster,
    directory: PathBuf,
}

impl Project {
    fn run(&self, line: &str) -> CommandOutput {
        let mut command = self.cluster.client(0, &words(line));
        CommandOutput::from_output(&command.current_dir(&self.directory).output().unwrap())
    }

    fn write(&self, name: &str, content: &str) {
        let path = self.directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.join(name)).unwrap()
    }
}

fn database_moves_in_and_out(project: &Project) {
    let rows = format!("INSERT INTO users VALUES ('{}');\n", "x".repeat(1000)).repeat(3000);
    project.write("rows.sql", &rows);
    project.run("app db migrate --local .").ok();
    project.run("app db import --local . --file rows.sql").expect(0, &["imported 3000 statements"]);
    project.run("app db export --local . --to dump.sql").expect(0, &["exported 3001 rows"]);
    project.run("app db import shop --file dump.sql").expect(1, &["line 2", "--replace"]);
    project.run("app db import shop --file dump.sql --replace").ok();

    project.write("broken.sql", &format!("{rows}INSERT INTO nowhere VALUES (1);\n{rows}"));
    project.run("app db import shop --file broken.sql --replace").expect(1, &["line 3001", "nowhere"]);
    project.run("app db import shop --file rows.sql --dry-run").expect(0, &["nothing was changed"]);
    assert!(project.run("app db export shop").ok().stdout == project.read("dump.sql"));
}

fn keys_move_in_and_out(project: &Project) {
    let entry = |at| format!(r#"{{"key":"k{at:02}","value":"AP8=","base64":true,"metadata":{{"at":{at}}}}}"#);
    let keys = format!("[\n  {}\n]\n", (0..70).map(entry).collect::<Vec<_>>().join(",\n  "));
    project.write("keys.json", &keys);
    project
        .write("large.json", &format!(r#"[{},{{"key":"big","value":"{}"}}]"#, entry(99), "x".repeat((25 << 20) + 1)));
    for target in ["--local .", "shop"] {
        let run = |command: &str| project.run(&format!("app kv {command} {target} --namespace CARTS"));
        run("import --file large.json").expect(2, &["\"big\"", "26214400"]);
        run("import --file keys.json").expect(0, &["imported 70 keys"]);
        assert_eq!(run("export").ok().stdout, keys);
    }
}

fn objects_move_in_and_out(project: &Project) {
    let large = "0123456789".repeat(100_000);
    project.write("files/empty", "");
    project.write("files/sub/large.txt", &large);
    project.run("app r2 sync --local . --from files").expect(0, &["uploaded 2 objects"]);
    project.run("app r2 put --local . config --file wrangler.toml").ok();
    project.run("app r2 sync --local . --to copy").expect(0, &["downloaded 3 objects"]);
    project.run("app r2 sync shop --from copy --prefix p/").expect(0, &["uploaded 3 objects"]);
    project.write("copy/config", &CONFIG.to_uppercase());
    project.run("app r2 sync shop --from copy --prefix p/").expect(0, &["uploaded 1 object", "2 unchanged"]);
    assert_eq!(project.run("app r2 list shop -o name").ok().stdout, "p/config\np/empty\np/sub/large.txt\n");
    assert!(project.run("app r2 get shop p/sub/large.txt").ok().stdout == large);
    for key in ["p/sub", "p/folder/"] {
        project.run(&format!("app r2 put shop {key} --file wrangler.toml")).ok();
    }
    let download = project.run("app r2 sync shop --to back --prefix p/");
    download.expect(1, &["downloaded 3 objects", "skipped 2 objects", r#""p/folder/", "p/sub""#]);
    assert!(project.read("back/sub/large.txt") == large && project.read("back/empty").is_empty());
    project.run("app r2 get shop none --to wrangler.toml").expect(3, &["not found"]);
    assert_eq!(project.read("wrangler.toml"), CONFIG);
}

#[test]
#[ignore = "needs root and namespaces"]
fn data_moves_between_a_directory_and_a_cluster() {
    let cluster = Cluster::new(1, "appdata");
    let project = Project { directory: cluster.path("shop"), cluster };
    project.write("wrangler.toml", CONFIG);
    project.write("main.js", "export default { fetch: () => new Response('shop') };");
    project.write("migrations/0001.sql", "CREATE TABLE users (name);");
    wrangler::install_engine(&project.cluster);
    wrangler::deploy(&project.cluster, &project.directory, &words("--stable-for 0s")).ok();
    database_moves_in_and_out(&project);
    keys_move_in_and_out(&project);
    objects_move_in_and_out(&project);
}
