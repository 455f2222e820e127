//! Tests invites for people, saved logins, and how flags and variables select a cluster.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

/// Defines `admin`, which runs a command as the cluster's admin, and leaves no cluster selected otherwise.
const PRELUDE: &str = r#"ours=$REMUDA_ENDPOINTS; unset REMUDA_ENDPOINTS
admin() { remuda --endpoints "$ours" --ca ~/dev/certs/ca.pem --token-file ~/dev/admin.token "$@"; }
whoami() { "$@" account whoami -o json | sed -n 's/.*"name": "\(.*\)".*/\1/p'; }
problem() { "$@" 2> errors; echo "$? $(head -n 1 errors)"; }
"#;

/// The cases as name, script and expected output. The first one saves the login `prod`, which the others use.
const CASES: [(&str, &str, &str); 12] = [
    (
        "an invite that was wrapped in an email is saved privately",
        "admin account create alice --role client --invite | fold -w 60 | sed 's/^/  /; s/$/\r/' > ~/alice.invite
        for _ in 1 2; do remuda login prod - < ~/alice.invite 2> /dev/null | grep account; done
        stat -c %a ~/.config/remuda/clusters{,/prod.json}
        remuda run --cluster prod --wait 30s -- echo hello",
        "account{}alice\naccount{}alice\n700\n600\nhello\n",
    ),
    (
        "flags override variables",
        "REMUDA_CLUSTER=prod whoami remuda
        REMUDA_CLUSTER=other REMUDA_ENDPOINTS=unix:none REMUDA_TOKEN_FILE=~/dev/admin.token whoami remuda --cluster prod
        REMUDA_CLUSTER=prod whoami admin
        REMUDA_CLUSTER=prod REMUDA_ENDPOINTS= REMUDA_TOKEN= whoami remuda",
        "alice\nalice\nadmin\nalice\n",
    ),
    (
        "the saved token never goes to other endpoints",
        "problem remuda account token
        export REMUDA_CLUSTER=prod
        problem remuda --endpoints $ours --ca ~/dev/certs/ca.pem pool list
        problem remuda --cluster prod pool list --endpoints $ours
        problem remuda --token-file ~/dev/admin.token pool list
        REMUDA_ENDPOINTS=$ours problem remuda pool list
        problem remuda --cluster prd pool list",
        "2 error: select a saved login{}\n6 error: this cluster requires an access token\n\
         2 error: --cluster {} cannot be combined with --endpoints\n2 error: REMUDA_CLUSTER {} --ca or --token-file\n\
         2 error: both REMUDA_CLUSTER and REMUDA_ENDPOINTS are set{}\n2 error: {} named prd (saved logins: prod){}\n",
    ),
    (
        "a command under `acquire` uses the same cluster",
        "REMUDA_ENDPOINTS=unix:none remuda --cluster prod acquire --wait 30s -- remuda exec -- echo one
        REMUDA_CLUSTER=other admin acquire --wait 30s -- remuda exec -- echo two",
        "one\ntwo\n",
    ),
    (
        "completion offers logins and queries the selected cluster",
        r#"tab() { _REMUDA_COMPLETE=fish remuda -- remuda "$@" | cut -f 1; }
        tab --cluster p; when '[ "$(tab --cluster prod pool get d)" = default ]'"#,
        "prod\n",
    ),
    (
        "an unusable invite changes nothing",
        r#"before=$(cat ~/.config/remuda/clusters/*); remuda cert ca > /dev/null 2>&1
        admin account create old --role client --expires 1s --invite --out old > /dev/null
        admin account create gone --role client --invite > gone; admin account remove gone > /dev/null
        admin account create machines --role join --invite > machines
        remuda --endpoints unix:$HOME/dev/replica-1/admin.sock --ca certs/ca.pem account create x --role client --invite > foreign
        head -c 500 gone > short; when '! remuda login probe old'; remuda logout probe 2> /dev/null
        for file in old gone machines foreign short ~/dev/admin.token "$(cat gone)"; do problem remuda login prod "$file"; done
        problem remuda login new foreign; [ "$before" = "$(cat ~/.config/remuda/clusters/*)" ] || echo changed"#,
        "6 error: the invite has expired{}\n6 error: the invite was revoked{}\n2 error: this invite is for worker hosts{}\n\
         2 error: the invite belongs to another cluster than the saved login prod{}\n2 error: short: the invite is truncated{}\n\
         2 error: {}: contains no invite or bundle{}\n2 error: an invite or bundle is a secret{}standard input\n\
         7 error: cannot verify that the invite's cluster is at {}\n",
    ),
    (
        "creating an invite file can be repeated, and only host invites expire by default",
        r#"for _ in 1 2; do admin account create fleet --role join --invite --out fleet > /dev/null; cksum < fleet; done | uniq | wc -l
        stat -c %a fleet; admin account list -o jsonl | grep -E '"name":"(fleet|alice)"' | grep expiresAt | grep -oE 'fleet|alice'
        problem remuda --endpoints unix:$HOME/dev/replica-1/admin.sock account create y --role client --invite"#,
        "1\n600\nfleet\n2 error: an invite needs the CA certificate{}\n",
    ),
    (
        "repeating `account create` does not revive a revoked or expired invite",
        r#"create() { admin account create $1 --role client --invite --out "$@" > /dev/null; }
        create leaked; admin account remove leaked > /dev/null; problem create leaked
        create brief --expires 1s; when '! remuda login brief brief'; problem create brief"#,
        "2 error: leaked contains an invite that is no longer valid{}\n2 error: brief contains an invite that is no{}\n",
    ),
    (
        "repeating `account create` does not revive a revoked or expired token",
        r#"create() { admin account create $1 --role client --out "$@" > /dev/null; }
        works() { remuda --endpoints "$ours" --ca ~/dev/certs/ca.pem --token-file $1 pool list > /dev/null 2>&1; }
        create bot; cp bot copy; admin account remove bot > /dev/null; problem create bot
        rm bot; create bot; works bot && echo new; works copy && echo revived
        create short --expires 1s; when '! works short'; problem create short --expires 1s; works short && echo revived"#,
        "2 error: bot contains a token that is no longer valid{}\nnew\n2 error: short contains a token that is no{}\n",
    ),
    (
        "repeating `account create` with other options is refused",
        r#"create() { admin account create "$@" --out $1 > /dev/null; }
        create ops --role admin; create ops --role admin; problem create ops --role viewer
        for option in '--pools ci' '--team web' '--expires 1h'; do problem create ops --role admin $option; done
        create racks --role join --invite; problem create racks --role join --invite --expires 90d
        problem create racks --role join --invite --uses 2"#,
        "2 error: account ops already exists with another value of --role{}\n2 {} of --pools{}\n2 {} of --team{}\n\
         2 {} of --expires{}\n2 error: account racks {} of --expires{}\n2 {} of --uses{}\n",
    ),
    (
        "the file of a removed account does not pass for its successor",
        r#"admin account create twice --role client --out first > /dev/null; admin account remove twice > /dev/null
        admin account create twice --role client --out second > /dev/null
        problem admin account create twice --role client --out first"#,
        "{} error: account twice already exists\n",
    ),
    (
        "logging out",
        "remuda --cluster prod account token | cut -c -13; remuda logout prod 2> /dev/null; problem remuda logout prod",
        "remuda_alice_\n3 error: there is no saved login named prod\n",
    ),
];

#[test]
fn invites_become_logins_that_are_used_only_when_selected() -> Result<()> {
    let machine = Machine::with_dev(&["--secure"])?;
    for (name, script, expected) in CASES {
        machine.shows(&[(name, &format!("{PRELUDE}{script}"), expected)])?;
    }
    Ok(())
}

#[test]
fn restarted_dev_cluster_does_not_revive_a_revoked_token() -> Result<()> {
    let mut machine = Machine::with_dev(&["--secure"])?;
    machine.ok(&format!("{PRELUDE} cp dev/admin.token leaked; remuda --endpoints unix:$HOME/dev/replica-1/admin.sock account remove admin"))?;
    machine.stop_dev()?;
    machine.start_dev(&["--secure"])?;
    let script = format!(
        "{PRELUDE} whoami admin; problem remuda --endpoints $ours --ca ~/dev/certs/ca.pem --token-file ~/leaked pool list"
    );
    machine.shows(&[("the admin has a new token", &script, "admin\n6 error: {}\n")])
}
