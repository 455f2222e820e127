//! Tests input that is written faster than it is read, out of order, after the job has ended, and across an agent
//! restart.

use super::named::run;
use super::*;
use crate::host::fixtures::{TEST_TIMEOUT, wait_until};

const CHUNK_BYTES: u64 = 1 << 20;
/// The amount of input that is buffered for a job that does not read.
const BUFFER_BYTES: u64 = 16 << 20;
/// The total amount of input, which exceeds the buffer.
const TOTAL_BYTES: u64 = 20 << 20;
/// A script that starts reading its input only when the file `go` exists.
const LATE_READER_SCRIPT: &str = "while [ ! -e go ]; do sleep 0.01; done; wc -c";

fn input_chunk(epoch: u64, offset: u64, data: &[u8], end: bool) -> WriteInputRequest {
    WriteInputRequest { lease: proof(epoch), offset, data: data.into(), end, ..Default::default() }
}

async fn written(client: &mut Client, epoch: u64) -> u64 {
    client.write_input(input_chunk(epoch, 0, b"", false)).await.unwrap().into_inner().accepted
}

/// Waits until the job's input buffer is full.
async fn wait_until_input_is_full(client: &mut Client, epoch: u64) {
    let filling = async {
        while written(client, epoch).await < BUFFER_BYTES {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, filling).await.expect("the writer continues until the buffer is full");
}

/// Writes input from offset `taken` until all of it is accepted or the agent stops. Returns the number of calls and of
/// accepted bytes.
async fn write_remaining(mut client: Client, epoch: u64, mut taken: u64) -> (u64, u64) {
    let data = vec![b'x'; usize::try_from(CHUNK_BYTES).unwrap()];
    let mut calls = 0;
    while taken < TOTAL_BYTES {
        let end = taken + CHUNK_BYTES == TOTAL_BYTES;
        let Ok(response) = client.write_input(input_chunk(epoch, taken, &data, end)).await else { break };
        (taken, calls) = (response.into_inner().accepted, calls + 1);
    }
    (calls, taken)
}

#[tokio::test]
async fn input_chunks_may_arrive_out_of_order() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(ExecuteRequest { input: true, ..shell(epoch, "cat") }).await.unwrap();
    let mut other = client.clone();
    let later = tokio::spawn(async move { other.write_input(input_chunk(epoch, 3, b"def", true)).await });
    // The first call that writes input creates this file.
    let lock = rig.home.path().join(format!("state/workers/ci.w-1/leases/{epoch}/in.lock"));
    wait_until("the later piece", || lock.exists()).await;
    client.write_input(input_chunk(epoch, 0, b"abc", false)).await.unwrap();
    assert_eq!(later.await.unwrap().unwrap().into_inner().accepted, 6, "a write must wait for the preceding bytes");
    let (stdout, _, exit) = read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    assert_eq!((stdout.as_str(), exit.code), ("abcdef", 0));
    agent.stop().await;
}

#[tokio::test]
async fn fast_writer_blocks_instead_of_resending() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(ExecuteRequest { input: true, ..shell(epoch, LATE_READER_SCRIPT) }).await.unwrap();
    let writing = tokio::spawn(write_remaining(client.clone(), epoch, 0));
    wait_until_input_is_full(&mut client, epoch).await;
    assert_eq!(written(&mut client, epoch).await, BUFFER_BYTES, "input must be limited to the buffer size");
    run(&mut client, epoch, "go", "touch go").await;
    let (calls, taken) = writing.await.unwrap();
    // Allow a few extra calls for writes that timed out while waiting for the job.
    assert!(taken == TOTAL_BYTES && calls < TOTAL_BYTES / CHUNK_BYTES + 5, "{calls} calls for {taken} bytes");
    let (stdout, _, exit) = read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    assert_eq!((stdout.trim(), exit.stdin_bytes), (TOTAL_BYTES.to_string().as_str(), Some(TOTAL_BYTES)));
    agent.stop().await;
}

#[tokio::test]
async fn input_resumes_after_an_agent_restart() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(ExecuteRequest { input: true, ..shell(epoch, LATE_READER_SCRIPT) }).await.unwrap();
    let data = vec![b'x'; usize::try_from(CHUNK_BYTES).unwrap()];
    for index in 0..BUFFER_BYTES / CHUNK_BYTES {
        client.write_input(input_chunk(epoch, index * CHUNK_BYTES, &data, false)).await.unwrap();
    }

    // Each call creates this file if it is missing, which shows that the call has reached the agent.
    let lock = rig.home.path().join(format!("state/workers/ci.w-1/leases/{epoch}/in.lock"));
    std::fs::remove_file(&lock).unwrap();
    let waiting = tokio::spawn(async move { client.write_input(input_chunk(epoch, BUFFER_BYTES, &data, false)).await });
    wait_until("the waiting call", || lock.exists()).await;

    agent.stop().await;
    let response = waiting.await.unwrap().expect("the waiting call must return without delaying the exit");
    assert_eq!(response.into_inner().accepted, BUFFER_BYTES);

    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    let mut client = agent.executions().await;
    // Resend the last chunk, as a client would if it had not been confirmed.
    let writing = tokio::spawn(write_remaining(client.clone(), epoch, BUFFER_BYTES - CHUNK_BYTES));
    run(&mut client, epoch, "go", "touch go").await;
    assert_eq!(writing.await.unwrap().1, TOTAL_BYTES);
    assert_eq!(read_to_exit(&mut client, attach(epoch, 0, 0)).await.0.trim(), TOTAL_BYTES.to_string());
    agent.stop().await;
}

#[tokio::test]
async fn writing_to_an_ended_job_does_not_block() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(ExecuteRequest { input: true, ..shell(epoch, "head -c 2") }).await.unwrap();
    client.write_input(input_chunk(epoch, 0, b"abc", false)).await.unwrap();
    assert_eq!(read_to_exit(&mut client, attach(epoch, 0, 0)).await.0, "ab");
    for offset in [3, 3 + BUFFER_BYTES, 3 + 2 * BUFFER_BYTES] {
        let response = client.write_input(input_chunk(epoch, offset, b"more", false)).await.unwrap().into_inner();
        assert_eq!(response.accepted, offset + 4);
    }
    agent.stop().await;
}
