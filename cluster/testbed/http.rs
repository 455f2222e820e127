//! A minimal blocking HTTP client for admin ports.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result};

/// How long to wait for data. It is generous, because tests share a busy machine.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a GET request to `address`, which is `HOST:PORT`, and returns the response's status code and body.
pub fn get(address: &str, path: &str) -> Result<(u16, String)> {
    get_within(address, path, READ_TIMEOUT)
}

/// Sends a request like [`get`], but fails if no data arrives for `timeout`.
pub fn get_within(address: &str, path: &str, timeout: Duration) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(timeout))?;
    // With HTTP/1.0, the body is not chunked and ends when the connection closes.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").with_context(|| format!("incomplete HTTP response: {text}"))?;
    let status = head.split(' ').nth(1).context("the HTTP response has no status code")?.parse()?;
    Ok((status, body.to_owned()))
}
