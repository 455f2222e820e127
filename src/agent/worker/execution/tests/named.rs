//! Tests named executions: in sequence, concurrently, on a terminal, and when their lease ends.

use remuda_wire::agent::v1::{NamedExecution, TerminalSize};

use super::*;
use crate::host::fixtures::TEST_TIMEOUT;

fn named(epoch: u64, id: &str) -> Option<NamedExecution> {
    Some(NamedExecution { lease: proof(epoch), id: id.into() })
}

fn script(epoch: u64, id: &str, script: &str) -> ExecuteRequest {
    ExecuteRequest { lease: None, execution: named(epoch, id), ..shell(epoch, script) }
}

fn attach_to(epoch: u64, id: &str) -> AttachExecutionRequest {
    AttachExecutionRequest { execution: named(epoch, id), ..Default::default() }
}

/// Runs a command to completion, asserts that it succeeded, and returns its standard output.
pub(super) async fn run(client: &mut Client, epoch: u64, id: &str, text: &str) -> String {
    client.execute(script(epoch, id, text)).await.unwrap();
    let (stdout, stderr, exit) = read_to_exit(client, attach_to(epoch, id)).await;
    assert_eq!((exit.code, exit.failure.as_str()), (0, ""), "{text}: {stdout}{stderr}");
    stdout
}

/// Reads standard output until it contains `text`.
async fn read_until(stream: &mut tonic::Streaming<AttachExecutionResponse>, text: &str) {
    let mut printed = Vec::new();
    while !String::from_utf8_lossy(&printed).contains(text) {
        match stream.message().await.unwrap().unwrap().part.unwrap() {
            Part::Stdout(chunk) => printed.extend(chunk.data),
            Part::Stderr(_) => {}
            Part::Exit(exit) => panic!("{exit:?} came before {text}: {}", String::from_utf8_lossy(&printed)),
        }
    }
}

#[tokio::test]
async fn successive_commands_share_the_same_directories() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    assert_eq!(
        run(&mut client, epoch, "one", "echo 1 > file; echo 2 > $TMPDIR/file; echo $REMUDA_JOB").await,
        "job-1\n"
    );
    assert_eq!(run(&mut client, epoch, "two", "cat file $TMPDIR/file; echo 3 > $HOME/file").await, "1\n2\n");
    // The lease's main command shares the same directories, even if it starts later.
    client.execute(shell(epoch, "cat file $HOME/file")).await.unwrap();
    assert_eq!(read_to_exit(&mut client, attach(epoch, 0, 0)).await.0, "1\n3\n");
    assert_eq!(run(&mut client, epoch, "three", "ls -A").await, "file\n");
    // Repeating the request attaches, and reusing the ID for a different command is refused.
    assert!(client.execute(script(epoch, "three", "ls -A")).await.unwrap().into_inner().attached);
    let another = client.execute(script(epoch, "three", "ls")).await.unwrap_err();
    assert_eq!(reason(&another), "EXECUTION_EXISTS");
    agent.stop().await;
}

#[tokio::test]
async fn later_command_sees_running_ones_and_outlives_them() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let name = format!("sees-{}", std::process::id());
    // The script must not fork while it waits, because each child would briefly have the same process name.
    let first = format!("mkfifo go; printf {name} > /proc/$$/comm; echo up; read -r word < go");
    client.execute(shell(epoch, &first)).await.unwrap();
    let mut stream = client.attach_execution(attach(epoch, 0, 0)).await.unwrap().into_inner();
    read_until(&mut stream, "up").await;
    let count_script = format!("grep -lsx {name} /proc/[0-9]*/comm | wc -l");
    assert_eq!(run(&mut client, epoch, "look", &count_script).await.trim(), "1");
    let outlives = "echo > go; echo begun; while [ ! -e on ]; do sleep 0.01; done; echo still here";
    client.execute(script(epoch, "outlives", outlives)).await.unwrap();
    let (_, _, exit) = read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    assert_eq!(exit.code, 0);
    run(&mut client, epoch, "on", "touch on").await;
    let (stdout, _, exit) = read_to_exit(&mut client, attach_to(epoch, "outlives")).await;
    assert_eq!((stdout.as_str(), exit.code, exit.signal), ("begun\nstill here\n", 0, 0));
    agent.stop().await;
}

#[tokio::test]
async fn ending_the_lease_stops_all_commands() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    for id in ["one", "two"] {
        client.execute(script(epoch, id, "setsid sleep 60 & trap '' TERM; echo up; sleep 60")).await.unwrap();
        let mut stream = client.attach_execution(attach_to(epoch, id)).await.unwrap().into_inner();
        read_until(&mut stream, "up").await;
    }
    let run = rig.registry.assign(W1);
    rig.registry.until("a clean report", |memory| memory.accepted.contains(&run)).await;
    let receipt = rig.registry.memory.lock().reports.last().unwrap().receipt.clone().unwrap();
    assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    assert!(receipt.steps[0].removed >= 4, "{receipt:#?}");
    let late = client.execute(script(epoch, "three", "true")).await.unwrap_err();
    assert_eq!(reason(&late), "STALE_LEASE");
    agent.orphaned.cancel();
    agent.ended().await;
}

#[tokio::test]
async fn a_command_outlives_the_agent_and_is_attached_to_again() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    let text = "echo one; while [ ! -e go ]; do sleep 0.01; done; echo two";
    client.execute(script(epoch, "long", text)).await.unwrap();
    agent.stop().await;
    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    let mut client = agent.executions().await;
    assert!(client.execute(script(epoch, "long", text)).await.unwrap().into_inner().attached);
    run(&mut client, epoch, "go", "touch go").await;
    assert_eq!(read_to_exit(&mut client, attach_to(epoch, "long")).await.0, "one\ntwo\n");
    agent.stop().await;
}

#[tokio::test]
async fn terminal_supports_resizing_and_control_keys() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let text = "trap 'echo heard; stty size; exit 3' INT; stty size; while :; do sleep 0.01; done";
    let terminal = Some(TerminalSize { rows: 33, columns: 99 });
    let at = |terminal, kind: &str| {
        let env = [("TERM".to_owned(), kind.to_owned())].into();
        ExecuteRequest { terminal, env, ..script(epoch, "shell", text) }
    };
    client.execute(at(terminal, "xterm")).await.unwrap();
    let mut stream = client.attach_execution(attach_to(epoch, "shell")).await.unwrap().into_inner();
    read_until(&mut stream, "33 99").await;
    let size = Some(TerminalSize { rows: 40, columns: 100 });
    assert!(
        client.execute(at(size, "vt100")).await.unwrap().into_inner().attached,
        "a call from another terminal must attach"
    );
    client.resize_terminal(ResizeTerminalRequest { execution: named(epoch, "shell"), size }).await.unwrap();
    let write = WriteInputRequest { execution: named(epoch, "shell"), data: b"\x03".into(), ..Default::default() };
    client.write_input(write).await.unwrap();
    let (stdout, _, exit) = read_to_exit(&mut client, attach_to(epoch, "shell")).await;
    assert_eq!(exit.code, 3, "{stdout}");
    assert!(stdout.contains("heard") && stdout.contains("40 100"), "{stdout}");
    agent.stop().await;
}

#[tokio::test]
async fn terminal_echoes_input_and_delivers_end_of_file() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let terminal = Some(TerminalSize { rows: 24, columns: 80 });
    client.execute(ExecuteRequest { terminal, ..script(epoch, "cat", "cat; echo over") }).await.unwrap();
    let data = b"typed\r".into();
    let write = WriteInputRequest { execution: named(epoch, "cat"), data, end: true, ..Default::default() };
    client.write_input(write).await.unwrap();
    let (stdout, _, exit) = read_to_exit(&mut client, attach_to(epoch, "cat")).await;
    // The line appears twice: once as the terminal's echo and once from the program.
    assert!(stdout.matches("typed\r\n").count() == 2 && stdout.contains("over"), "{stdout}");
    assert_eq!(exit.code, 0);
    agent.stop().await;
}

#[tokio::test]
async fn a_terminal_whose_output_is_closed_is_hung_up() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let terminal = Some(TerminalSize { rows: 24, columns: 80 });
    let text = "while :; do echo busy; done";
    client.execute(ExecuteRequest { terminal, ..script(epoch, "busy", text) }).await.unwrap();
    let mut stream = client.attach_execution(attach_to(epoch, "busy")).await.unwrap().into_inner();
    read_until(&mut stream, "busy").await;
    let execution = named(epoch, "busy");
    let close = SignalExecutionRequest { execution, signal: 13, close_stdout: true, ..Default::default() };
    client.signal_execution(close).await.unwrap();
    let end = async {
        loop {
            if let Part::Exit(exit) = stream.message().await.unwrap().unwrap().part.unwrap() {
                break exit;
            }
        }
    };
    let exit =
        tokio::time::timeout(TEST_TIMEOUT, end).await.expect("the command should end when its terminal is hung up");
    assert_eq!(exit.signal, 1);
    agent.stop().await;
}

#[tokio::test]
async fn output_that_was_read_can_be_removed() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let remove = |id| RemoveOutputRequest { execution: named(epoch, id) };
    assert_eq!(reason(&client.remove_output(remove("none")).await.unwrap_err()), "EXECUTION_NOT_FOUND");

    client.execute(script(epoch, "long", "exec sleep 60")).await.unwrap();
    assert!(
        !client.remove_output(remove("long")).await.unwrap().into_inner().removed,
        "a running command's output must not be removed"
    );

    assert_eq!(run(&mut client, epoch, "one", "echo hello").await, "hello\n");
    for _ in 0..2 {
        assert!(client.remove_output(remove("one")).await.unwrap().into_inner().removed);
    }

    let mut stream = client.attach_execution(attach_to(epoch, "one")).await.unwrap().into_inner();
    let Some(Part::Stdout(gap)) = stream.message().await.unwrap().unwrap().part else {
        panic!("expected a chunk that reports the removed output")
    };
    assert_eq!((gap.offset, gap.data.len()), (6, 0));
    let state = GetExecutionRequest { execution: named(epoch, "one"), ..Default::default() };
    let state = client.get_execution(state).await.unwrap().into_inner();
    assert_eq!((state.running, state.stdout_bytes, state.exit.unwrap().code), (false, 6, 0));
    assert!(client.execute(script(epoch, "one", "echo hello")).await.unwrap().into_inner().attached);

    agent.orphaned.cancel();
    agent.ended().await;
}

#[tokio::test]
async fn rejects_invalid_execution_ids_and_terminal_options() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let long = "a".repeat(65);
    for id in ["", ".", "..", "../x", "a b", "é", &long] {
        assert_eq!(reason(&client.execute(script(epoch, id, "true")).await.unwrap_err()), "INVALID_FIELD", "{id}");
    }
    let both = ExecuteRequest { lease: proof(epoch), ..script(epoch, "one", "true") };
    let terminal = Some(TerminalSize { rows: 0, columns: 70_000 });
    let nameless = ExecuteRequest { terminal: Some(TerminalSize { rows: 1, columns: 1 }), ..shell(epoch, "true") };
    for bad in [both, nameless, ExecuteRequest { terminal, ..script(epoch, "one", "true") }] {
        assert_eq!(reason(&client.execute(bad).await.unwrap_err()), "INVALID_FIELD");
    }
    agent.stop().await;
}
