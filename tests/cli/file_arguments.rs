//! Tests the file arguments for backups, leases, tokens and certificates: symlinks, files saved on Windows, and a
//! secret passed in place of its file name.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

/// A prelude that sets the credentials and defines the `hidden` filter, which replaces the access token and PEM lines
/// with `SECRET`.
const PRELUDE: &str = r#"export REMUDA_CACERT=~/dev/certs/ca.pem REMUDA_TOKEN_FILE=~/dev/admin.token; token=$(cat ~/dev/admin.token)
hidden() { sed "s/$token/SECRET/; s/.*-----.*/SECRET/" | grep -v '^hint\|^reason'; }
"#;

/// Cases for files that commands write. They use their own symlink in place of `/dev/stdout`, so that a failure cannot
/// destroy the real one.
const WRITE_CASES: &[(&str, &str, &str)] = &[
    (
        "a backup behind a link",
        "echo old > real; ln -s real latest; remuda backup save latest > /dev/null; [ -L latest ] && remuda backup check real | grep -c ^pools",
        "1\n",
    ),
    (
        "a backup to an open file",
        "ln -s /proc/self/fd/1 stdout; remuda backup save stdout 2>&1 > saved | hidden; [ -L stdout ] && echo stays",
        "error: stdout is not a regular file; use `-` for standard output\nstays\n",
    ),
    (
        "a backup to a folder",
        "mkdir d; remuda backup save d 2>&1 | hidden",
        "error: d is not a regular file but a directory: give the path of a file in it\n",
    ),
    ("a backup with the longest name", "remuda backup save $(printf 'b%.0s' {1..255}) | grep -c ^size", "1\n"),
    (
        "a lease behind a link",
        "mkdir kept; ln -s kept/lease lease; remuda acquire --job j --wait 30s --lease-file lease > /dev/null; ls kept; \
         remuda return --lease-file lease > /dev/null; ls kept; [ -L lease ] && echo stays",
        "lease: lease\nlease\nstays\n",
    ),
    (
        "a lease to a pipe",
        "mkfifo pipe; remuda acquire --job j --lease-file pipe 2>&1 | hidden; [ -p pipe ] && echo stays",
        "error: pipe is not a regular file; use `-` for standard output\nstays\n",
    ),
    (
        "a lease from an open file",
        "ln -s /proc/self/fd/0 stdin; remuda acquire --job j --wait 30s --lease-file - > lease; \
         remuda return --lease-file stdin < lease 2>&1 | grep -c ^return; [ -L stdin ] && echo stays",
        "1\nstays\n",
    ),
    (
        "a token behind a link, and to a pipe",
        "ln -s real token; remuda account create ann --role viewer --out token > /dev/null; [ -L token ] && grep -c remuda_ann real; \
         timeout -s KILL 30 remuda account create bob --role viewer --out /proc/self/fd/1 2>&1 | hidden",
        "1\nerror: /proc/self/fd/1 is not a regular file; use `-` for standard output\n",
    ),
];

const READ_CASES: &[(&str, &str, &str)] = &[
    (
        "tokens from Windows, and from `docker run --env-file`",
        r#"printf '\xef\xbb\xbf%s\r\n' $token > marked; echo $token | iconv -t UTF-16 > wide
        for file in marked wide; do remuda --token-file $file pool list | grep -c default; done
        remuda --token-file - pool list < wide | grep -c default; REMUDA_TOKEN_FILE= REMUDA_TOKEN="\"$token\"" remuda pool list | grep -c default"#,
        "1\n1\n1\n1\n",
    ),
    (
        "pools from PowerShell",
        r#"printf '[[pool]]\r\nname = "wide"\r\n' | iconv -t UTF-16 > pools.toml; remuda pool apply -f pools.toml > /dev/null
        remuda pool list | grep -c ^wide"#,
        "1\n",
    ),
    (
        "a token for its file",
        "REMUDA_TOKEN_FILE=$token remuda pool list 2>&1 | hidden",
        "error: expected the path of a token file, but got an access token\n",
    ),
    (
        "the local socket with a missing or broken CA and token",
        r#"socket=unix:$HOME/dev/replica-1/admin.sock
        for file in /missing README; do REMUDA_CACERT=$file REMUDA_TOKEN_FILE=$file remuda --endpoints $socket pool list | grep -c default; done
        REMUDA_CACERT=/missing REMUDA_TOKEN_FILE=/missing REMUDA_ENDPOINTS="\"$socket\"" remuda pool list | grep -c default"#,
        "1\n1\n1\n",
    ),
    (
        "hints for a CA or token that cannot be read",
        "for flag in --ca --token-file; do for file in /missing README .git; do remuda $flag $file pool list; echo $?; done 2>&1 | \
         grep -v ^error | sort -u; done",
        "2\nhint: --ca or REMUDA_CACERT must name {}\nreason: INVALID_FIELD\n\
         2\nhint: --token-file or REMUDA_TOKEN_FILE must name {}\nreason: INVALID_FIELD\n",
    ),
    (
        "a key for its file",
        r#"cd ~/dev/certs; for key in "$(cat replica.key)" "$(base64 -w0 replica.key)"; do REMUDA_SERVER__TLS__KEY=$key remuda server \
        --set data_dir=$OLDPWD/data --set cluster=1=127.0.0.1:7401,7400 --set=listen.{client,admin}=127.0.0.1:0 \
        --set tls.cert=replica.pem --set tls.ca=ca.pem 2>&1 | grep -v ' INFO ' | hidden; done"#,
        "error: {}expected a file name, but got the content of a certificate or key\n\
         error: {}expected a file name, but got the content of a certificate or key\n",
    ),
    (
        "a lease for its file",
        r#"lease=$(remuda acquire --pool default --job j --wait 30s --lease-file -); REMUDA_LEASE=$lease remuda renew 2>&1 | hidden
        remuda return --lease-file - <<< $lease > /dev/null"#,
        "error: expected a file name but got the contents of a lease; use `--lease-file -` to read a lease from standard input\n",
    ),
];

#[test]
fn file_arguments_handle_symlinks_encodings_and_misplaced_secrets() -> Result<()> {
    let machine = Machine::with_dev(&["--secure", "--workers", "1"])?;
    let typed: Vec<_> = WRITE_CASES
        .iter()
        .chain(READ_CASES)
        .map(|(name, lines, expected)| (*name, format!("{PRELUDE}{lines}"), *expected))
        .collect();
    machine.shows(&typed.iter().map(|(name, lines, expected)| (*name, lines.as_str(), *expected)).collect::<Vec<_>>())
}
