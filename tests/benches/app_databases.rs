//! D1 on workerd: queries compared with the previous release, and a large import compared with the `sqlite3` shell.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::{Cluster, external_files, poll, wrangler};

use crate::ProgressLog;
use crate::load::{self, Endpoint};
use crate::release_check::PREVIOUS_RELEASE;

const CONFIG: &str = "name = 'shop'\nmain = 'main.js'\nno_bundle = true\ncompatibility_date = '2025-06-01'
d1_databases = [{ binding = 'DB', database_name = 'shop', database_id = 'd1' }]";
const MAIN: &str = "const queries = {
  '/read': (db) => db.prepare('SELECT * FROM orders WHERE id = ?').bind(1).first(),
  '/write': (db) => db.prepare('UPDATE orders SET total = total + ? WHERE id = 1').bind(1).run(),
  '/count': (db) => db.prepare('SELECT count(*) AS n FROM orders').first('n'),
};
export default { fetch: async (request, env) => Response.json(await queries[new URL(request.url).pathname](env.DB)) };";
const SCHEMA: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, total REAL, note TEXT);";
const PORT: u16 = 8080;
const QUERY_ROUNDS: usize = 15;
const ROUND_DURATION: Duration = Duration::from_millis(500);
const IMPORT_ROUNDS: usize = 3;
const SMALL_DUMP_BYTES: usize = 128 << 20;
const LARGE_DUMP_BYTES: usize = 1 << 30;
const IMPORT_TIMEOUT: Duration = Duration::from_secs(900);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// A cluster of one node, with one instance of the app.
struct Shop {
    cluster: Cluster,
    endpoint: Endpoint,
}

impl Shop {
    fn start(binary: &Path, tag: &str) -> Result<Self> {
        let mut cluster = Cluster::with_hosts(1, tag);
        cluster.lab.host_mut(0).binary = binary.to_owned();
        cluster.init();
        wrangler::install_engine(&cluster);
        let project = cluster.path("shop");
        fs::create_dir_all(project.join("migrations"))?;
        fs::write(project.join("wrangler.toml"), CONFIG)?;
        fs::write(project.join("main.js"), MAIN)?;
        fs::write(project.join("migrations/0001.sql"), format!("{SCHEMA} INSERT INTO orders VALUES (1, 'a', 0, '');"))?;
        wrangler::deploy(&cluster, &project, &["--engine", "workerd"]).ok();
        let host = cluster.lab.host(0);
        let endpoint = Endpoint::new(host, SocketAddr::new(host.address, PORT), "")?;
        load::poll_until_ok(&endpoint, &("GET", "/read".into(), String::new()), Instant::now())?;
        Ok(Shop { cluster, endpoint })
    }

    /// The median latency of one client, in microseconds.
    fn query_us(&self, kind: &'static str) -> Result<f64> {
        let request = move |_, _| ("GET", format!("/{kind}"), String::new());
        Ok(load::closed_loop(std::slice::from_ref(&self.endpoint), 1, ROUND_DURATION, request)?.percentile(50) * 1e3)
    }

    /// Returns the seconds, and by how many MiB the host's anonymous memory grew at most.
    fn import(&self, dump: &Path, rows: usize) -> Result<(f64, f64)> {
        self.cluster.cli(0, &["app", "db", "exec", "shop", "DROP TABLE orders"]).ok();
        let file = dump.to_str().context("the path is not valid UTF-8")?;
        let arguments = ["app", "db", "import", "shop", "--file", file, "--replace", "--timeout", "900s"];
        let (before, start) = (anonymous_mib()?, Instant::now());
        let mut peak = before;
        let seconds = thread::scope(|scope| {
            let import = scope.spawn(|| (self.cluster.cli(0, &arguments).ok(), start.elapsed().as_secs_f64()).1);
            let sample = || {
                peak = peak.max(anonymous_mib().unwrap_or(f64::INFINITY));
                import.is_finished().then_some(())
            };
            poll::until_every(SAMPLE_INTERVAL, IMPORT_TIMEOUT, sample, || "the import ends".to_owned());
            import.join().ok().context("the import failed")
        })?;
        let count = load::send(&self.endpoint, &("GET", "/count".into(), String::new()))?;
        ensure!(count == rows.to_string(), "imported {count} of {rows} rows");
        Ok((seconds, peak - before))
    }
}

fn anonymous_mib() -> Result<f64> {
    let text = fs::read_to_string("/proc/meminfo")?;
    let kib = text.lines().find_map(|line| line.strip_prefix("AnonPages:")?.split_whitespace().next());
    Ok(kib.context("/proc/meminfo has no AnonPages")?.parse::<f64>()? / 1024.0)
}

/// Writes a dump as `.dump` does, and returns its number of rows.
fn write_dump(path: &Path, bytes: usize) -> Result<usize> {
    let mut file = BufWriter::new(File::create(path)?);
    writeln!(file, "BEGIN TRANSACTION;\n{SCHEMA}")?;
    let (mut written, mut id) = (0, 0);
    while written < bytes {
        id += 1;
        let note = format!("item {id} isn''t in stock; ").repeat(6);
        let line = format!("INSERT INTO orders VALUES({id},'customer-{}',{}.25,'{note}');\n", id % 9973, id % 500);
        file.write_all(line.as_bytes())?;
        written += line.len();
    }
    writeln!(file, "COMMIT;")?;
    file.into_inner()?.sync_all()?;
    Ok(id)
}

fn shell_seconds(dump: &Path) -> Result<f64> {
    let database = dump.with_extension("db");
    let start = Instant::now();
    let status = Command::new("sqlite3").arg("-bail").arg(&database).stdin(File::open(dump)?).status();
    let seconds = start.elapsed().as_secs_f64();
    ensure!(status.context("failed to run sqlite3")?.success(), "sqlite3 failed");
    fs::remove_file(database)?;
    Ok(seconds)
}

pub(crate) fn bench_queries(_: &ProgressLog) -> Result<Vec<Row>> {
    let current = Shop::start(&smartnode_tests::smartnode(), "bd1new")?;
    let binary = current.cluster.path("previous");
    external_files::unpack_release(PREVIOUS_RELEASE, &binary);
    let previous = Shop::start(&binary, "bd1old")?;
    let measure = |kind| {
        let round = |_| Ok((current.query_us(kind)?, previous.query_us(kind)?));
        // Lets V8 optimize the handler.
        (0..QUERY_ROUNDS / 3).try_for_each(|at| round(at).map(drop))?;
        let (ours, peer): (Vec<f64>, Vec<f64>) = (0..QUERY_ROUNDS).map(round).collect::<Result<_>>()?;
        let title = format!("Latency of a request with one D1 {kind}, for an app with one instance");
        let mut row = Row::new(&format!("app-d1-{kind}"), &title, "µs", &[Goal::at_most_peer(Statistic::Median)]);
        row.ours = ours;
        row.add_peer("smartnode 0.5", Ok(peer));
        row.add_note(
            "One client at the published port. Each sample is the median of a round, and the rounds alternate",
        );
        Ok(row)
    };
    ["read", "write"].into_iter().map(measure).collect()
}

pub(crate) fn bench_imports(log: &ProgressLog) -> Result<Vec<Row>> {
    let shop = Shop::start(&smartnode_tests::smartnode(), "bd1imp")?;
    let dump = shop.cluster.path("dump.sql");
    let (_, small_mib) = shop.import(&dump, write_dump(&dump, SMALL_DUMP_BYTES)?)?;
    let rows = write_dump(&dump, LARGE_DUMP_BYTES)?;
    let mut time = Row::new("app-d1-import", "Time to import a dump of 1 GiB into D1", "s", &[]);
    time.add_note(format!(
        "{rows} `INSERT` statements in one transaction, in alternating rounds. The shell writes a new file"
    ));
    let title = "Time to import a dump of 1 GiB into D1, relative to the `sqlite3` shell";
    let mut ratio = Row::new("app-d1-import-ratio", title, "x", &[Goal::at_most(Statistic::Median, 2.0)]);
    let mut memory = Row::new("app-d1-import-memory", "Additional memory while importing 1 GiB into D1", "MiB", &[]);
    memory.add_note(format!(
        "Peak growth of the host's anonymous memory, including the client. A dump of 128 MiB takes {small_mib:.0} MiB"
    ));
    let mut shell = Vec::new();
    for _ in 0..IMPORT_ROUNDS {
        let ((seconds, mib), peer) = (shop.import(&dump, rows)?, shell_seconds(&dump)?);
        log.info(&format!("import: smartnode {seconds:.1} s and {mib:.0} MiB, sqlite3 {peer:.1} s"));
        time.ours.push(seconds);
        ratio.ours.push(seconds / peer);
        memory.ours.push(mib);
        shell.push(peer);
    }
    let version = String::from_utf8(Command::new("sqlite3").arg("--version").output()?.stdout)?;
    time.add_peer(&format!("sqlite3 {}", version.split(' ').next().unwrap_or_default()), Ok(shell));
    Ok(vec![time, ratio, memory])
}
