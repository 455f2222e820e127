//! A minimal HTTP client for probes and webhooks. Each request uses its own connection.
//!
//! Probes follow redirects, because servers redirect health endpoints too, for example from `/healthz` to `/error` or
//! `/healthz/`. As with the kubelet, the last response decides the result.
//!
//! Many health endpoints are short scripts, so a response needs only a valid status line. The headers may be malformed
//! or incomplete, and are read only for redirects. That rules out reqwest, which waits for the end of the headers. It
//! would also escape the path, which such a script may compare as text.
//!
//! # Invariants
//!
//! * A probe never sends a request to a host other than its configured one.
//! * The body of a response is never read.

use std::io;

use http::Uri;
use remuda_wire::v1::HttpProbe;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::attempt::{ProbeFailure, connect, host_or_localhost, url_authority};

mod limits {
    use std::time::Duration;

    /// The maximum number of redirects in one probe attempt.
    pub(super) const MAX_REDIRECTS: usize = 10;
    /// The maximum number of bytes read from a response.
    pub(super) const MAX_RESPONSE_HEAD_BYTES: u64 = 64 << 10;
    /// How long to wait for the headers of a redirect after its status line. Some servers never finish sending them.
    pub(super) const HEADERS_TIMEOUT: Duration = Duration::from_millis(300);
}

/// The parts of an HTTP response that the agent uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResponseHead {
    pub(crate) status: u16,
    /// The status line, as the server sent it.
    pub(crate) line: String,
    /// The `Location` header of a redirect.
    location: Option<String>,
}

/// Formats an HTTP request without a body. `headers` holds any additional header lines, each ending in CRLF.
pub(crate) fn format_request(method: &str, host: &str, path: &str, headers: &str) -> String {
    format!(
        "{method} {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: remuda\r\nAccept: */*\r\nConnection: close\r\n\
         {headers}\r\n"
    )
}

/// Sends a request and returns the head of the response.
pub(crate) async fn send_request(mut stream: TcpStream, request: &str) -> io::Result<ResponseHead> {
    stream.write_all(request.as_bytes()).await?;

    let mut response = BufReader::new(stream).take(limits::MAX_RESPONSE_HEAD_BYTES);
    loop {
        let line = loop {
            match next_line(&mut response).await? {
                Some(line) if line.is_empty() => {}
                line => break String::from_utf8_lossy(&line.unwrap_or_default()).into_owned(),
            }
        };

        let code = line.strip_prefix("HTTP/1.").and_then(|rest| rest.split(' ').nth(1));
        match code.and_then(|code| code.parse::<u16>().ok()) {
            // This is an informational response. Skip its headers and read the next one.
            Some(100 | 102..=199) => while next_line(&mut response).await?.is_some_and(|line| !line.is_empty()) {},
            Some(status) => {
                let location =
                    async { if is_redirect(status) { read_location_header(&mut response).await } else { None } };
                let location = tokio::time::timeout(limits::HEADERS_TIMEOUT, location).await.unwrap_or_default();
                return Ok(ResponseHead { status, line, location });
            }
            None => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, format!("not an HTTP answer: {line:?}")));
            }
        }
    }
}

fn is_redirect(status: u16) -> bool {
    matches!(status, 301 | 302 | 303 | 307 | 308)
}

/// Reads the next line and trims its whitespace. Returns `None` at the end of the response.
async fn next_line(response: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    let read = response.read_until(b'\n', &mut line).await?;
    Ok((read > 0).then(|| line.trim_ascii().to_vec()))
}

/// Reads the headers and returns the value of `Location`, if it is present and valid UTF-8.
async fn read_location_header(response: &mut (impl AsyncBufRead + Unpin)) -> Option<String> {
    loop {
        // Read bytes, because servers often fail to escape non-ASCII characters in this header.
        let line = next_line(response).await.ok()?.filter(|line| !line.is_empty())?;
        let Some(colon) = line.iter().position(|byte| *byte == b':') else { continue };
        if line[..colon].trim_ascii().eq_ignore_ascii_case(b"location") {
            let value = String::from_utf8(line[colon + 1..].trim_ascii().to_vec()).ok();
            return value.filter(|location| !location.is_empty());
        }
    }
}

/// An `http://` URL that a probe requests.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Url {
    host: String,
    port: u32,
    /// The path, including the query string.
    path: String,
}

/// Makes one attempt of an HTTP probe. Both the success and the error describe the final response.
pub(super) async fn probe_http(http: &HttpProbe) -> Result<String, ProbeFailure> {
    let path = if http.path.is_empty() { "/" } else { &http.path };
    if path.chars().any(|c| c.is_ascii_control() || c == ' ') || !path.starts_with('/') {
        return Err(ProbeFailure::Failed(format!("{path:?} is not a path")));
    }
    let mut url = Url { host: http.host.clone(), port: http.port, path: path.to_owned() };
    for _ in 0..=limits::MAX_REDIRECTS {
        let ResponseHead { status, line, location } = get(&url).await?;
        match status {
            200..=399 => match location.map(|location| (url.resolve_redirect(&location), location)) {
                Some((Some(next), _)) => url = next,
                Some((None, elsewhere)) => return Ok(format!("{line}, not followed to {elsewhere}")),
                None => return Ok(line),
            },
            _ if url.path == path => return Err(ProbeFailure::Failed(line)),
            _ => return Err(ProbeFailure::Failed(format!("{line}, redirected to {}", url.path))),
        }
    }
    Err(ProbeFailure::Failed(format!("more than {} redirects, the last to {}", limits::MAX_REDIRECTS, url.path)))
}

async fn get(url: &Url) -> Result<ResponseHead, ProbeFailure> {
    let stream = connect(&url.host, url.port).await?;
    // Send the path exactly as configured, because a script may compare it as text.
    let request = format_request("GET", &url_authority(&url.host, url.port), &url.path, "");
    send_request(stream, &request).await.map_err(|error| ProbeFailure::Failed(error.to_string()))
}

impl Url {
    /// Resolves a redirect's `location` against this URL. Returns `None` if it is invalid, on another host, or not
    /// plain HTTP.
    fn resolve_redirect(&self, location: &str) -> Option<Self> {
        let location = location.split('#').next().unwrap_or_default();
        if location.chars().any(|c| c.is_ascii_control() || c == ' ') {
            return None;
        }
        let with_scheme = location.strip_prefix("//").map(|rest| format!("http://{rest}"));
        let is_absolute =
            with_scheme.is_some() || location.split(['/', '?']).next().is_some_and(|part| part.contains(':'));
        if is_absolute {
            let uri: Uri = with_scheme.as_deref().unwrap_or(location).parse().ok()?;
            let host = uri.host()?.trim_matches(['[', ']']);
            let own = host_or_localhost(&self.host);
            let same = uri.scheme_str() == Some("http") && host.eq_ignore_ascii_case(own);
            let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
            return same.then(|| Self { host: self.host.clone(), port: uri.port_u16().unwrap_or(80).into(), path });
        }
        let here = self.path.split('?').next().unwrap_or_default();
        let path = match location.chars().next() {
            Some('/') => location.to_owned(),
            None | Some('?') => format!("{here}{location}"),
            Some(_) => format!("{}/{location}", here.rsplit_once('/').map_or("", |(directory, _)| directory)),
        };
        Some(Self { path, ..self.clone() })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::host::fixtures::TEST_TIMEOUT;

    #[tokio::test]
    async fn accepts_an_early_response_with_malformed_headers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_all(b"HTTP/1.1 200 Fine\nno header\n\nyes\n").await.unwrap();
        stream.readable().await.unwrap();
        let head = send_request(stream, &format_request("GET", "app", "/", "")).await.unwrap();
        assert_eq!((head.status, head.line.as_str()), (200, "HTTP/1.1 200 Fine"));
    }

    /// Probes a server that sends `response` and then either closes the connection or keeps it open.
    async fn probe_server(response: &[u8], closes: bool) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port().into();
        let probe = HttpProbe { host: String::new(), port, path: "/health".to_owned() };
        let serving = async {
            let (mut server, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let _ = server.read(&mut request).await.unwrap();
            server.write_all(response).await.unwrap();
            (!closes).then_some(server)
        };
        let (result, _held) = tokio::join!(tokio::time::timeout(TEST_TIMEOUT, probe_http(&probe)), serving);
        result.expect("the probe should not wait for more data").map_err(ProbeFailure::into_message)
    }

    #[tokio::test]
    async fn response_needs_only_a_status_line() {
        let many = format!("HTTP/1.1 200 OK\r\n{}\r\n", "X-Header: x\r\n".repeat(500));
        let responses: [(&str, &[u8], bool); 12] = [
            ("lines without a carriage return", b"HTTP/1.1 200 OK\nContent-Length: 0\n\n", true),
            ("no reason phrase", b"HTTP/1.1 204\r\n\r\n", true),
            ("no reason phrase, but its space", b"HTTP/1.1 204 \r\n\r\n", true),
            ("an odd reason phrase", b"HTTP/1.1 200 \x01 \xff fine\r\n\r\n", true),
            ("HTTP/1.0 without a length", b"HTTP/1.0 200 OK\r\n\r\nall is well", true),
            ("the same, while the connection stays", b"HTTP/1.0 200 OK\r\n\r\nall is", false),
            ("nothing but the status line", b"HTTP/1.1 200 OK\r\n", false),
            ("not even the end of that", b"HTTP/1.0 200 OK", true),
            (
                "headers that contradict each other",
                b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: x\r\n\r\n",
                true,
            ),
            ("very many headers", many.as_bytes(), true),
            ("a redirect without its end", b"HTTP/1.1 302 Found\r\n", false),
            ("an answer before the answer", b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", true),
        ];
        for (what, response, closes) in responses {
            let result = probe_server(response, closes).await;
            assert!(result.as_ref().is_ok_and(|line| line.starts_with("HTTP/1.")), "{what}: {result:?}");
        }

        let refused: [(&str, &[u8]); 3] =
            [("no HTTP", b"200 OK\r\n"), ("nothing", b""), ("bad news", b"HTTP/1.0 500\n")];
        for (what, response) in refused {
            let result = probe_server(response, true).await;
            assert!(result.is_err(), "{what}: {result:?}");
        }
    }

    #[tokio::test]
    async fn query_string_is_sent_verbatim() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port().into();
        let probe = HttpProbe { host: String::new(), port, path: "/api/v1/query?query=up{job=\"x\"}>0".to_owned() };
        let serving = async {
            let (mut server, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let read = server.read(&mut request).await.unwrap();
            server.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            String::from_utf8_lossy(&request[..read]).into_owned()
        };
        let (result, request) = tokio::join!(probe_http(&probe), serving);
        assert_eq!(result.as_deref(), Ok("HTTP/1.1 200 OK"));
        assert!(request.starts_with("GET /api/v1/query?query=up{job=\"x\"}>0 HTTP/1.1\r\n"), "{request}");
    }

    #[test]
    fn follows_redirects_only_on_the_same_host() {
        let here = Url { host: "app".to_owned(), port: 8080, path: "/health/live?full=1".to_owned() };
        let to = |location: &str| {
            here.resolve_redirect(location).map(|url| format!("{}:{}{}", url.host, url.port, url.path))
        };

        let cases = [
            ("/error", "app:8080/error"),
            ("ready?x=a:b", "app:8080/health/ready?x=a:b"),
            ("?full=0", "app:8080/health/live?full=0"),
            ("http://APP:81/x#part", "app:81/x"),
            ("http://app", "app:80/"),
            ("//app:82/y", "app:82/y"),
        ];
        for (location, expected) in cases {
            assert_eq!(to(location).as_deref(), Some(expected), "{location}");
        }

        for elsewhere in ["http://other/", "https://app/", "//other", "ftp://app/", "/a b", "http://app.other/"] {
            assert_eq!(to(elsewhere), None, "{elsewhere}");
        }

        let local = Url { host: String::new(), port: 80, path: "/".to_owned() };
        assert!(
            local.resolve_redirect("http://127.0.0.1:81/").is_some()
                && local.resolve_redirect("http://127.0.0.2/").is_none()
        );
    }
}
