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

use crate::fixture::machine::{Machine, end, signal, until};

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

#[test]
fn the_guide_pools_real_databases() -> Result<()> {
    let Some(programs) = tools::required("PostgreSQL", Postgres::programs()) else { return Ok(()) };
    let ports = Ports::take()?;
    let server = ports.client(1);
    let Some(port) = server.strip_prefix("127.0.0.1:") else { bail!("{server} is not on 127.0.0.1") };
    let _postgres = Postgres::start(&programs, port)?;
    let machine = Machine::with_dev(&["--workers", "0"])?;
    fs::write(machine.path(".pgpass"), format!("*:*:*:postgres:{ADMIN_PASSWORD}\n"))?;
    fs::set_permissions(machine.path(".pgpass"), Permissions::from_mode(0o600))?;
    until("PostgreSQL", || Ok(machine.types(&format!("pg_isready -h 127.0.0.1 -p {port}"))?.status.success()))?;

    let guide = GUIDE.replace("localhost:5432", &server).replace("127.0.0.1:7400", machine.endpoints());
    let [template, pool, apply, agent, start_agent, lease_one, lease_two] = code_blocks(&guide)[..] else {
        bail!("the guide has other code blocks than this test expects");
    };
    machine.ok(template)?;
    fs::write(machine.path("pools.toml"), pool)?;
    machine.ok(apply)?;
    fs::write(machine.path("agent.toml"), agent)?;
    ensure!(start_agent == "remuda agent --config agent.toml\n", "{start_agent}");
    let _agent = machine.agent("agent.toml")?;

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
    let broken_template = r#"remuda acquire --pool db/db-1 --wait 1m -- sh -c '
             psql -q postgresql://postgres@$REMUDA_ANNOTATION_SERVER/shop_template -c "DROP TABLE orders"
             remuda return 2>&1 | tail -n 1'"#;
    machine.shows(&[
        ("holders cannot run commands", "remuda run --pool db -- true 2>&1 | tail -n 1", "reason: COMMANDS_DISABLED\n"),
        ("cleaning ends a session that was left open", &open_session, "0\n2\n"),
        ("the probe keeps a broken database out of the pool", broken_template, "reason: PROBE_FAILED\n"),
    ])
}
