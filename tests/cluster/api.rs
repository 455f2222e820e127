//! Tests of what a cluster reports through gRPC, HTTP and the command line.

pub(crate) mod bench;
pub(crate) mod cluster_health;
pub(crate) mod commands;
pub(crate) mod connections;
pub(crate) mod console;
pub(crate) mod details;
pub(crate) mod dev;
pub(crate) mod examples;
pub(crate) mod pagination;
pub(crate) mod prometheus;
pub(crate) mod third_party_clients;
