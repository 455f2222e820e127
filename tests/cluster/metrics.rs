//! Reads a single metric from a replica's admin port.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

/// Scrapes a replica and returns the sum of the samples whose line starts with `name`. Fails if there are none.
pub(crate) fn counter(cluster: &Cluster, replica: usize, name: &str) -> Result<f64> {
    let id = u16::try_from(replica)? + 1;
    let mut stream = TcpStream::connect(cluster.ports.admin(id))?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: replica\r\nConnection: close\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let lines = text.lines().filter(|line| line.starts_with(name));
    let values: Vec<f64> = lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
    ensure!(!values.is_empty(), "{name} is not among the metrics");
    Ok(values.iter().sum())
}
