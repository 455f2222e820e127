//! Generates Rust code from the files in `proto/`. It uses protox, so building does not require `protoc`.

use prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = std::path::Path::new("../../proto");
    let public = [
        "remuda/v1/header.proto",
        "remuda/v1/plan.proto",
        "remuda/v1/root.proto",
        "remuda/v1/pool.proto",
        "remuda/v1/fault.proto",
        "remuda/v1/worker.proto",
        "remuda/v1/lease.proto",
        "remuda/v1/event.proto",
        "remuda/v1/callback.proto",
        "remuda/v1/agent.proto",
        "remuda/v1/cluster.proto",
        "remuda/v1/access.proto",
        "remuda/v1/host.proto",
        "remuda/v1/job.proto",
        "remuda/v1/log.proto",
        "remuda/v1/relay.proto",
        "remuda/agent/v1/execution.proto",
        "remuda/agent/v1/enter.proto",
        "remuda/agent/v1/output.proto",
        "remuda/agent/v1/copy.proto",
        "remuda/agent/v1/project.proto",
    ];
    let peers = ["remuda/raft/v1/raft.proto"];
    println!("cargo:rerun-if-changed={}", root.display());

    // Messages between replicas get a separate descriptor set, so that gRPC reflection does not expose them.
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    let mut descriptors = protox::compile(public, [root])?;

    // Every replica and agent decodes these at startup. Reflection needs the position and comments of each declaration,
    // whose path has an even length, but not the positions of its name, type and number.
    for source in descriptors.file.iter_mut().filter_map(|file| file.source_code_info.as_mut()) {
        source.location.retain(|location| location.path.len() == 1 || location.path.len().is_multiple_of(2));
    }
    std::fs::write(out.join("remuda.bin"), descriptors.encode_to_vec())?;
    let config = || {
        let shared_buffers = [
            ".remuda.raft.v1",
            ".remuda.v1.RelayToAgentRequest",
            ".remuda.v1.RelayToAgentResponse",
            ".remuda.v1.AnswerCallbackRequest.data",
            ".remuda.v1.AnswerCallbackResponse.data",
        ];
        let config = tonic_prost_build::configure().emit_rerun_if_changed(false);
        shared_buffers.into_iter().fold(config, tonic_prost_build::Builder::bytes)
    };
    let peers = protox::compile(peers, [root])?;
    std::fs::write(out.join("peers.bin"), peers.encode_to_vec())?;
    // The peer protocol imports a part of `remuda.v1`. It is compiled first, so that the whole package replaces that
    // part.
    config().compile_fds(peers)?;
    config().compile_fds(descriptors)?;
    Ok(())
}
