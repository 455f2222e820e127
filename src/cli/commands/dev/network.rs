//! Selects the variables through which this machine reaches its package registries, so that jobs can reach them too.
//!
//! Configuration files such as `~/.npmrc` can hold credentials and are never passed on.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::tools::{ToolSearch, Tools};

/// The variables that name proxies and mirrors. Their lowercase forms are passed on as well.
const ADDRESS_VARIABLES: [&str; 23] = [
    "ALL_PROXY",
    "COREPACK_NPM_REGISTRY",
    "GONOPROXY",
    "GONOSUMDB",
    "GOPRIVATE",
    "GOPROXY",
    "GOSUMDB",
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "NO_PROXY",
    "NPM_CONFIG_REGISTRY",
    "PIP_EXTRA_INDEX_URL",
    "PIP_INDEX_URL",
    "PIP_TRUSTED_HOST",
    "PNPM_CONFIG_REGISTRY",
    "RUSTUP_DIST_SERVER",
    "UV_DEFAULT_INDEX",
    "UV_EXTRA_INDEX_URL",
    "UV_INDEX",
    "UV_INDEX_URL",
    "UV_NATIVE_TLS",
    "YARN_NPM_REGISTRY_SERVER",
    "YARN_REGISTRY",
];

/// The variables that name a file or directory of trusted certificates.
const CERTIFICATE_VARIABLES: [&str; 11] = [
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "NIX_SSL_CERT_FILE",
    "NODE_EXTRA_CA_CERTS",
    "NPM_CONFIG_CAFILE",
    "PIP_CERT",
    "REQUESTS_CA_BUNDLE",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
];

/// The subdirectory of the data directory that holds copies of the certificate files that jobs could not read.
const CERTIFICATES_DIRECTORY: &str = "trusted-certificates";

/// Adds the user's network variables to `tools`, along with any certificates that they name. Returns a warning for each
/// variable that was left out.
pub(super) fn add_network_settings(search: &ToolSearch<'_>, tools: &mut Tools) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, value) in search.environment.iter().filter(|(_, value)| !value.is_empty()) {
        let is_one_of = |names: &[&str]| names.iter().any(|known| name == known || *name == known.to_lowercase());
        let passed_on = if is_one_of(&ADDRESS_VARIABLES) {
            // A token is often sent as the user name, so any user in a URL counts.
            if value.contains('@') { Err("it contains a password".to_owned()) } else { Ok(value.clone()) }
        } else if is_one_of(&CERTIFICATE_VARIABLES) {
            expose_certificates(search, name, value, tools)
        } else {
            continue;
        };
        match passed_on {
            Ok(value) => drop(tools.variables.insert(name.clone(), value)),
            Err(reason) => warnings.push(format!("Jobs do not get {name}, because {reason}. Pass `--env {name}`.")),
        }
    }
    warnings
}

/// Makes the certificates at `path` readable for jobs. Returns the path at which jobs find them, or the reason why they
/// cannot have them.
fn expose_certificates(search: &ToolSearch<'_>, name: &str, path: &str, tools: &mut Tools) -> Result<String, String> {
    // SSL_CERT_DIR may hold a list of directories.
    if name == "SSL_CERT_DIR" {
        let directories = path.split(':').map(Path::new).filter(|directory| search.may_expose(directory));
        tools.directories.extend(directories.map(Path::to_owned));
        return Ok(path.to_owned());
    }

    let real = fs::canonicalize(path).map_err(|error| format!("{path} cannot be read ({error})"))?;
    if search.is_part_of_system(&real) {
        return Ok(real.display().to_string());
    }

    // The file is copied because its directory may hold anything.
    let content = remuda_daemon::files::read(&real).map_err(|error| format!("{path} cannot be read ({error})"))?;
    if content.contains("PRIVATE KEY") {
        return Err(format!("{path} contains a private key"));
    }

    let directory = search.data_directory.join(CERTIFICATES_DIRECTORY);
    let copy = directory.join(format!("{name}.pem"));
    fs::create_dir_all(&directory)
        .and_then(|()| fs::write(&copy, content))
        .and_then(|()| fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)))
        .and_then(|()| fs::set_permissions(&copy, fs::Permissions::from_mode(0o644)))
        .map_err(|error| format!("{} cannot be written ({error})", copy.display()))?;
    tools.directories.insert(directory);
    Ok(copy.display().to_string())
}

/// Returns the names of the variables that point to a server on this machine's loopback interface.
pub(super) fn loopback_variables(variables: &BTreeMap<String, String>) -> Vec<&str> {
    let is_server = |name: &str| !name.eq_ignore_ascii_case("NO_PROXY") && !name.ends_with("TRUSTED_HOST");
    let found = variables.iter().filter(|(name, value)| is_server(name) && is_loopback(value));
    found.map(|(name, _)| name.as_str()).collect()
}

/// Returns the ports of the proxies and mirrors on this machine's loopback interface that `variables` name.
pub(super) fn loopback_ports(variables: &BTreeMap<String, String>) -> impl Iterator<Item = u16> {
    let addresses = loopback_variables(variables).into_iter().flat_map(|name| variables[name].split([',', '|', ' ']));
    let url = |text: &str| {
        reqwest::Url::parse(&if text.contains("://") { text.to_owned() } else { format!("http://{text}") })
    };
    let urls = addresses.filter_map(move |text| url(text).ok()).filter(|url| url.host_str().is_some_and(is_loopback));
    urls.filter_map(|url| url.port_or_known_default())
}

fn is_loopback(address: &str) -> bool {
    ["localhost", "127.0.0.", "[::1]"].iter().any(|host| address.contains(host))
}
