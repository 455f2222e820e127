//! Tests common mistakes with certificates, keys and accounts: files from other tools, concatenated or swapped files, a
//! renewed certificate without its key, plain HTTP to a TLS port, and an admin who removes their own account.

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::{Machine, until};

/// A script that creates a CA, a replica certificate signed by it, and a second CA.
const CREATE_CERTIFICATES: &str = "remuda cert ca --dir c; remuda cert replica r --dir c; remuda cert ca --dir new";
/// A script that copies the certificates into a new directory. `x.pem` and `x.key` are the pair under test.
const COPY_CERTIFICATES: &str = "set -e; cd $(mktemp -d -p .); cp -r ../c ../new .; cp c/r.pem x.pem; cp c/r.key x.key";

/// Commands that produce `x.pem` or `x.key`, each with the error expected from `remuda cert show`. An empty error means
/// that the pair is usable.
const FORMAT_CASES: [(&str, &str); 27] = [
    ("true", ""),
    // A host name with a trailing dot, as `dig` prints it.
    (
        "remuda cert replica r.example. --dir c; openssl verify -CAfile c/ca.pem -verify_hostname r.example c/r.example.pem",
        "",
    ),
    ("sed -i 's/$/\\r/' x.pem x.key", ""),
    ("sed -i '1s/^/\\xef\\xbb\\xbf/' x.pem x.key", ""),
    ("iconv -t UTF-16 c/r.pem > x.pem", ""),
    ("openssl x509 -text -in c/r.pem > x.pem", ""),
    ("cat c/r.pem c/r.key | tee x.pem > x.key", ""),
    // A certificate chain in the wrong order.
    ("cat c/ca.pem c/r.pem > x.pem", ""),
    // OpenSSL writes an EC parameters block before this kind of key.
    (
        "openssl ecparam -name prime256v1 -genkey -out x.key; openssl req -x509 -key x.key -subj /CN=r -days 9 -out x.pem",
        "",
    ),
    ("openssl pkcs8 -topk8 -in c/r.key -passout pass:x -out x.key", "x.key: the key has a passphrase"),
    ("openssl ec -in c/r.key -aes128 -passout pass:x -out x.key", "x.key: the key has a passphrase"),
    (
        "openssl pkey -in c/r.key -outform der -out x.key",
        "`openssl pkey -inform der -in x.key -out NEW` converts it to PEM",
    ),
    (
        "openssl x509 -in c/r.pem -outform der -out x.pem",
        "`openssl x509 -inform der -in x.pem -out NEW` converts it to PEM",
    ),
    ("openssl pkcs12 -export -in c/r.pem -inkey c/r.key -passout pass: -out x.pem", "in PKCS#12 format"),
    ("openssl crl2pkcs7 -nocrl -certfile c/r.pem -out x.pem", "`openssl pkcs7 -print_certs -in x.pem"),
    ("openssl x509 -in c/r.pem -trustout -out x.pem", "`openssl x509 -in x.pem"),
    (
        "openssl req -new -key c/r.key -subj /CN=r -out x.pem",
        "a certificate signing request, which a CA must sign first",
    ),
    ("openssl genrsa -out x.key 1024", "key type is not supported"),
    ("ssh-keygen -q -t ed25519 -N '' -f k; mv k x.key", "in OpenSSH format"),
    ("cp c/r.pem x.key", "x.key: it has no private key, but a certificate"),
    ("cp c/r.key x.pem", "x.pem: it has no certificate, but a private key"),
    ("cp new/ca.key x.key", "x.key: it is not the key of the certificate in x.pem"),
    ("base64 -w0 c/r.pem > x.pem", "`base64 -d x.pem` prints the PEM"),
    ("> x.pem", "x.pem: it is empty"),
    ("sed -i 5d x.pem", "x.pem: line 1: the PEM section that begins here is damaged"),
    ("cat c/ca.pem >> x.pem; sed -i '$d' x.pem", "this BEGIN line has no matching END line"),
    (
        "cat c/ca.pem >> x.pem; sed -i '0,/^-----END/{/^-----END/d}' x.pem",
        "x.pem: line 1: this BEGIN line has no matching END line",
    ),
];

#[test]
fn certificates_from_other_tools_work_or_get_a_conversion_hint() -> Result<()> {
    let machine = Machine::bare()?;
    if !machine.types("command -v openssl && command -v ssh-keygen && command -v iconv")?.status.success() {
        ensure!(std::env::var_os("CI").is_none(), "there is no openssl, ssh-keygen or iconv");
        eprintln!("skipped: there is no openssl, ssh-keygen or iconv");
        return Ok(());
    }
    machine.ok(CREATE_CERTIFICATES)?;
    for (change, expected_error) in FORMAT_CASES {
        let said = machine.types(&format!("{COPY_CERTIFICATES}; {{ {change}; }} 2> said; remuda cert show x.pem"))?;
        ensure!(
            said.status.success() == expected_error.is_empty() && said.err.contains(expected_error),
            "{change}: {said:?}"
        );
    }
    // Two CAs in one file, where the first has no trailing newline.
    let both =
        "printf %s \"$(cat c/ca.pem)\" | cat - new/ca.pem > both.pem; remuda cert show both.pem | grep -c 'Remuda CA'";
    ensure!(machine.ok(&format!("{COPY_CERTIFICATES}; {both}"))? == "2\n");
    // A CA that was created with OpenSSL.
    let own = "mkdir own; cd own; openssl ecparam -name prime256v1 -genkey -noout -out ca.key; \
               openssl req -x509 -key ca.key -subj '/CN=Our CA' -days 99 -out ca.pem; remuda cert replica r --dir .";
    let said = machine.types(own)?;
    let (_, command) = said.err.split_once('`').with_context(|| format!("{said:?}"))?;
    let command = command.split('`').next().unwrap_or_default();
    let again = "mv NEW ca.key && remuda cert replica r --dir . 2> said && grep -q 'expires together with its CA' said";
    machine.ok(&format!("cd own; {command} && {again} && remuda cert show r.pem"))?;
    Ok(())
}

#[test]
fn secure_cluster_explains_certificate_and_account_mistakes() -> Result<()> {
    let machine = Machine::with_dev(&["--secure", "--workers", "1"])?;
    new_certificate_without_its_key_is_reported_as_rejected(&machine).context("a new certificate")?;
    certificate_from_another_ca_is_not_served(&machine).context("another CA")?;
    plain_http_to_a_tls_port_gets_an_explanation(&machine).context("plain text")?;
    an_admin_cannot_lock_everybody_out(&machine).context("accounts")
}

/// A shell command that sets the CA and the admin token for clients of the secure cluster.
const EXPORT_CREDENTIALS: &str = "export REMUDA_CACERT=dev/certs/ca.pem REMUDA_TOKEN_FILE=dev/admin.token";

fn new_certificate_without_its_key_is_reported_as_rejected(machine: &Machine) -> Result<()> {
    machine.ok("remuda cert replica localhost --dir dev/certs && cp dev/certs/localhost.pem dev/certs/replica.pem")?;
    let status = || machine.ok(&format!("{EXPORT_CREDENTIALS}; remuda cluster status"));
    until("the refused certificate to be named", || Ok(status()?.contains("replica.key: it is not the key of")))?;
    machine.ok("cp dev/certs/localhost.key dev/certs/replica.key")?;
    until("the new certificate to be in use", || Ok(!status()?.contains("CERTIFICATE_EXPIRES")))
}

fn certificate_from_another_ca_is_not_served(machine: &Machine) -> Result<()> {
    let install = |from: &str| {
        machine.ok(&format!("for end in pem key; do cp {from}/localhost.$end dev/certs/replica.$end; done"))
    };
    machine.ok("remuda cert ca --dir other && remuda cert replica localhost --dir other")?;
    install("other")?;
    let status = || machine.ok(&format!("{EXPORT_CREDENTIALS}; remuda cluster status --check"));
    until("the refused certificate to be named", || {
        Ok(status()?.contains("replica.pem: its certificate is not signed"))
    })?;
    install("dev/certs")?;
    until("the warning to end", || Ok(!status()?.contains("CERTIFICATE_EXPIRES")))
}

fn plain_http_to_a_tls_port_gets_an_explanation(machine: &Machine) -> Result<()> {
    if !machine.types("command -v curl")?.status.success() {
        ensure!(std::env::var_os("CI").is_none(), "there is no curl; `.ci/deps integration` installs it");
        eprintln!("skipped: there is no curl");
        return Ok(());
    }
    for how in ["", "-d x", "-X PUT"] {
        let said = machine.types(&format!("curl -sS --noproxy '*' {how} http://{}", machine.endpoints()))?;
        ensure!(said.out.contains("this port takes TLS only"), "{how}: {said:?}");
    }
    Ok(())
}

fn an_admin_cannot_lock_everybody_out(machine: &Machine) -> Result<()> {
    let said = machine.types(&format!("{EXPORT_CREDENTIALS}; remuda account remove admin"))?;
    ensure!(!said.status.success() && said.err.contains("OWN_ACCOUNT"), "{said:?}");
    machine.ok(&format!("{EXPORT_CREDENTIALS}; remuda account whoami"))?;
    // Pools may be listed with spaces after the commas, and an account may be named as `account list` shows it.
    let create = "remuda account create bob --role client --pools 'ci, gpu-*' --out bob.token";
    machine.ok(&format!("{EXPORT_CREDENTIALS}; {create} && remuda account remove accounts/bob")).map(drop)
}
