//! A minimal HTTP client for the admin port. It uses HTTP/1.0, so the response ends when the connection closes.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Sends a GET request and returns the response body. Fails unless the status is 200.
pub(super) async fn get(address: &str, path: &str, limit: Duration) -> Result<String> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        String::from_utf8(response).context("the HTTP response is not valid UTF-8")
    };
    let response = tokio::time::timeout(limit, exchange)
        .await
        .with_context(|| format!("{address}{path}: request timed out"))??;
    let (head, body) = response.split_once("\r\n\r\n").context("the HTTP response has incomplete headers")?;
    let status = head.lines().next().unwrap_or_default();
    if !status.contains(" 200 ") {
        bail!("{address}{path}: {status}: {body}");
    }
    Ok(body.to_owned())
}
