//! Runs the commands of the guide "Databases, devices and cloud projects" against a real PostgreSQL server.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Result, bail, ensure};
use remuda_testbed::Ports;
use remuda_tests::support::tools;
use rustix::process::Signal;
use tempfile::TempDir;

use remuda_tests::support::machine::{BackgroundProcess, Machine, end, signal, until};
use crate::fixture::python;

const GUIDE: &str = include_str!("../../docs/guides/databases.md");
/// The ID of the user `nobody`, as whom the server runs if the test runs as root, which PostgreSQL refuses.
const NOBODY: u32 = 65_534;
const ADMIN_PASSWORD: &str = "admin-secret";

/// A PostgreSQL server that requires passwords. It is stopped on drop.
struct Postgres {
    server: Child,
    _directory: TempDir,
}

impl Postgres {
    /// Returns the directory with the server's programs, where Debian installs them.
    fn programs() -> Option<PathBuf> {
        let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
        versions.map(|version| version.path().join("bin")).find(|bin| bin.join("initdb").exists())
    }

    fn start(programs: &Path, port: &str) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let is_root = rustix::process::geteuid().is_root();
        fs::write(directory.path().join("password"), ADMIN_PASSWORD)?;
        if is_root {
            chown(directory.path(), Some(NOBODY), None)?;
            chown(directory.path().join("password"), Some(NOBODY), None)?;
        }
        let command = |program: &str, args: &str| {
            let mut command = Command::new(programs.join(program));
            command.args(args.split(' ')).env("LC_ALL", "C").current_dir(directory.path()).stdin(Stdio::null());
            if is_root {
                command.uid(NOBODY).gid(NOBODY);
            }
            command
        };
        let created = command("initdb", "-D data -U postgres -A scram-sha-256 --pwfile password --no-sync").output()?;
        ensure!(created.status.success(), "{created:?}");
        let args = format!("-D data -F -h 127.0.0.1 -p {port} -c unix_socket_directories=");
        let server = command("postgres", &args).stderr(Stdio::null()).spawn()?;
        Ok(Self { server, _directory: directory })
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        let _ = signal(&self.server, Signal::INT);
        let _ = end(&mut self.server, "postgres");
    }
}

/// Returns the contents of the code blocks in `page`.
fn code_blocks(page: &str) -> Vec<&str> {
    page.split("```").skip(1).step_by(2).filter_map(|block| Some(block.split_once('\n')?.1)).collect()
}

/// A cluster and a PostgreSQL server that have been set up with the guide's commands.
struct GuidePool {
    _agent: BackgroundProcess,
    machine: Machine,
    _postgres: Postgres,
    _ports: Ports,
    /// The address of the PostgreSQL server.
    server: String,
    /// The guide's remaining code blocks, which use the pool.
    examples: Vec<String>,
}

impl GuidePool {
    /// Follows the guide with this many replicas, and appends `more_workers` to the agent's settings. Returns `None` if the test
    /// must be skipped.
    fn start(replicas: &str, more_workers: &str) -> Result<Option<Self>> {
        let Some(programs) = tools::required("PostgreSQL", Postgres::programs()) else { return Ok(None) };
        let ports = Ports::take()?;
        let server = ports.client(1);
        let Some(port) = server.strip_prefix("127.0.0.1:") else { bail!("{server} is not on 127.0.0.1") };
        let postgres = Postgres::start(&programs, port)?;
        let machine = Machine::with_dev(&["--workers", "0", "--replicas", replicas])?;
        fs::write(machine.path(".pgpass"), format!("*:*:*:postgres:{ADMIN_PASSWORD}\n"))?;
        fs::set_permissions(machine.path(".pgpass"), Permissions::from_mode(0o600))?;
        until("PostgreSQL", || Ok(machine.types(&format!("pg_isready -h 127.0.0.1 -p {port}"))?.status.success()))?;

        let endpoints = machine.endpoints().replace(',', "\", \"");
        let localize = |text: &str| text.replace("localhost:5432", &server).replace("127.0.0.1:7400", &endpoints);
        let guide = localize(GUIDE);
        let blocks = code_blocks(&guide);
        let [template, pool, apply, agent, start_agent, ref examples @ ..] = blocks[..] else {
            bail!("the guide has fewer code blocks than this test expects");
        };
        machine.ok(template)?;
        fs::write(machine.path("pools.toml"), pool)?;
        machine.ok(apply)?;
        fs::write(machine.path("agent.toml"), agent.to_owned() + &localize(more_workers))?;
        ensure!(start_agent == "remuda agent --config agent.toml\n", "{start_agent}");
        let agent = machine.agent("agent.toml")?;
        let examples = examples.iter().map(|block| (*block).to_owned()).collect();
        Ok(Some(Self { _agent: agent, machine, _postgres: postgres, _ports: ports, server, examples }))
    }
}

#[test]
fn the_guide_pools_real_databases() -> Result<()> {
    let Some(pool) = GuidePool::start("1", "")? else { return Ok(()) };
    let GuidePool { machine, server, examples, .. } = &pool;
    let [lease_one, lease_two, _fixture, refresh] = &examples[..] else {
        bail!("the guide has other code blocks than this test expects");
    };

    // With three leases and two databases, at least one database is reused.
    for _ in 0..3 {
        let rows = machine.ok(lease_one)?;
        ensure!(rows == "1\n", "{rows}");
    }
    let names = machine.ok(lease_two)?;
    ensure!(["shop_1 shop_2\n", "shop_2 shop_1\n"].contains(&names.as_str()), "{names}");

    let admin = format!("psql -qAt postgresql://postgres@{server}");
    let open_session = format!(
        r#"remuda acquire --pool db/db-1 --wait 1m > /dev/null 2>&1
           {admin}/shop_1 -c 'SELECT pg_sleep(50)' > /dev/null 2>&1 &
           when "{admin} -c 'SELECT wait_event FROM pg_stat_activity' | grep PgSleep"
           remuda return > /dev/null; echo $?; wait $!; echo $?"#
    );
    let migration = format!(
        r#"when '[ $(remuda worker list | grep -c Available) = 2 ]'; {admin}/shop_template -c 'CREATE TABLE v2 ()'
           {{ {refresh} }} > /dev/null; remuda acquire --pool db --wait 1m -- sh -c '{admin}/$REMUDA_ANNOTATION_DB -c "TABLE v2"'; echo $?"#
    );
    let broken_template = r#"remuda acquire --pool db/db-1 --wait 1m -- sh -c '
             psql -q postgresql://postgres@$REMUDA_ANNOTATION_SERVER/shop_template -c "DROP TABLE orders"
             remuda return 2>&1 | tail -n 1'"#;
    machine.shows(&[
        ("holders cannot run commands", "remuda run --pool db -- true 2>&1 | tail -n 1", "reason: COMMANDS_DISABLED\n"),
        ("cleaning ends a session that was left open", &open_session, "0\n2\n"),
        ("free databases get a changed template", &migration, "0\n"),
        ("the probe keeps a broken database out of the pool", broken_template, "reason: PROBE_FAILED\n"),
    ])
}

/// A test suite whose tests connect again and again. Each records the rows of other tests that it sees, and that it finished.
const SUITE: &str = r#"import pathlib, subprocess, time, uuid, pytest

@pytest.mark.parametrize("number", range(24))
def test_sees_only_its_own_rows(database_url, number):
    name = uuid.uuid4().hex
    for count in range(1, 4):
        sql = ["-c", f"INSERT INTO orders VALUES ('{name}')", "-c", "TABLE orders"]
        rows = subprocess.run(["psql", "-qAt", database_url, *sql], capture_output=True, text=True).stdout.split()
        with open(pathlib.Path.home() / "seen", "a") as seen:
            print("own" if rows == [name] * count else f"wrong {rows}", file=seen)
        time.sleep(0.5)
"#;

/// Runs the suite while its jobs are stopped, another holder is cancelled and the leader is killed.
const DISTURBED_RUN: &str = r#"export PGUSER=tester PGPASSWORD=change-me
pytest -n 4 -p no:cacheprovider ~/test_shop.py > report 2>&1 & suite=$!
stop_one() { remuda stop "$(remuda worker list --pool db -o jsonl | jq -r '.lease.jobId // empty' | head -n 1)" | grep 'is stopped'; }
cancel_one() {
  rm -f writing
  remuda acquire --pool db --wait 2m -- sh -c 'for _ in $(seq 200); do
    psql -q postgresql://$REMUDA_ANNOTATION_SERVER/$REMUDA_ANNOTATION_DB -c "INSERT INTO orders VALUES (0)"; touch writing; sleep 0.3
  done > /dev/null 2>&1 & wait' & when '[ -e writing ]'; kill $!; wait $!
}
when '[ -s ~/seen ]'; when stop_one; when stop_one
leader=$(remuda cluster status -o json | jq -r .leaderId)
kill -9 $(jq ".children[] | select(.role == \"replica\" and .id == \"$leader\").pid" ~/dev/dev.json)
when stop_one; cancel_one; cancel_one; wait $suite
grep -o '24 passed' report || cat report; sort ~/seen | uniq -c | xargs"#;

#[test]
fn parallel_tests_never_see_each_others_rows() -> Result<()> {
    let third = "[[workers]]\npool = 'db'\nname = 'db-3'\nannotations = { server = 'localhost:5432', db = 'shop_3' }\n";
    let Some(mut pool) = GuidePool::start("3", third)? else { return Ok(()) };
    let Some(python_setup) = python::install_client(&pool.machine)? else { return Ok(()) };
    fs::write(pool.machine.path("conftest.py"), &pool.examples[2])?;
    fs::write(pool.machine.path("test_shop.py"), SUITE)?;
    pool.machine.script_timeout *= 5;
    pool.machine.shows(&[("the suite", &format!("{python_setup}\n{DISTURBED_RUN}"), "24 passed\n72 own\n")])
}
