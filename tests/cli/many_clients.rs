//! Tests a replica that listens on all addresses and serves many clients, after being started from a shell or container
//! with a low open-file limit.

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::child::Background;
use remuda_tests::support::machine::{Machine, until};

/// The soft limit on open files with which the replica is started. The replica has to raise it itself.
const OPEN_FILE_LIMIT: usize = 256;
/// The first bytes that an HTTP/2 client sends: the connection preface and an empty settings frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

const SETTINGS: &str = r#"
replica_id = 1
data_dir = "replica"
cluster = ["1=127.0.0.1:1"]
insecure = true
[listen]
client = "0.0.0.0:0"
peer = "127.0.0.1:0"
admin = "127.0.0.1:0"
"#;

#[test]
fn replica_serves_more_clients_than_the_soft_file_limit() -> Result<()> {
    let machine = Machine::bare()?;
    std::fs::write(machine.path("server.toml"), SETTINGS)?;
    let log = std::fs::File::create(machine.path("server.log"))?;
    let mut command = machine.command("bash");
    let line = format!("ulimit -Sn {OPEN_FILE_LIMIT} && exec remuda server --config server.toml");
    command.args(["-c", &line]).env("REMUDA_LOG_FORMAT", "json").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    let _replica = Background::spawn(&mut command)?;

    let mut endpoint = String::new();
    until("the replica to say where it serves", || {
        let log = std::fs::read_to_string(machine.path("server.log"))?;
        let serving = log.lines().filter(|line| line.contains("\"serving\"")).find_map(|line| {
            let (_, rest) = line.split_once("\"client\":\"")?;
            Some(rest.split_once('"')?.0.to_owned())
        });
        endpoint = serving.unwrap_or_default();
        Ok(!endpoint.is_empty())
    })?;
    // The replica must not advertise `0.0.0.0`, which every other machine would resolve to itself.
    ensure!(endpoint.starts_with("127.0.0.1:") && !endpoint.ends_with(":0"), "clients are sent to {endpoint}");

    let mut clients = Vec::new();
    for _ in 0..2 * OPEN_FILE_LIMIT {
        let mut client = TcpStream::connect(&endpoint)?;
        client.write_all(HTTP2_PREFACE).context("a client was cut off")?;
        clients.push(client);
    }
    machine.ok(&format!("remuda --endpoints {endpoint} pool create late"))?;
    let listed = machine.ok(&format!("remuda --endpoints {endpoint} pool list"))?;
    ensure!(listed.contains("late"), "{listed}");
    Ok(())
}
