//! Tests that an `https` endpoint without `--ca` is verified against the system's CAs.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

#[test]
fn https_endpoints_trust_the_cas_of_the_system() -> Result<()> {
    let machine = Machine::with_dev(&["--secure", "--workers", "1"])?;
    std::fs::write(
        machine.path("setup"),
        "unset SSL_CERT_FILE SSL_CERT_DIR REMUDA_CACERT; certs=~/dev/certs
         export REMUDA_TOKEN_FILE=~/dev/admin.token REMUDA_ENDPOINTS=https://${REMUDA_ENDPOINTS#https://}",
    )?;
    machine.shows(&[
        ("a trusted CA", ". ~/setup; SSL_CERT_FILE=$certs/ca.pem remuda run -- echo hello", "hello\n"),
        ("a directory that also has keys", ". ~/setup; SSL_CERT_DIR=$certs remuda run -- echo hello", "hello\n"),
        (
            "another CA",
            ". ~/setup; remuda cert ca --dir other > /dev/null 2>&1; SSL_CERT_FILE=other/ca.pem remuda pool list",
            "error: {}not signed by a CA that is trusted here{}\nhint: {}--ca{}\nreason: TLS_FAILED\n",
        ),
        (
            "--ca replaces the system's CAs",
            ". ~/setup; remuda cert ca --dir other > /dev/null 2>&1
             SSL_CERT_FILE=$certs/ca.pem remuda pool list --ca other/ca.pem 2>&1 | tail -n 1",
            "reason: TLS_FAILED\n",
        ),
        (
            "no CA at all",
            ". ~/setup; SSL_CERT_FILE=missing.pem remuda pool list 2>&1 | head -n 1",
            "error: this system has no trusted CAs ({}missing.pem{}): install {}\n",
        ),
    ])
}
