//! Tests `remuda cluster init` and `remuda join` in private directories, without root or systemd.

use anyhow::Result;
use remuda_testbed::Ports;
use remuda_tests::support::permit::Permit;

use remuda_tests::support::machine::Machine;

/// Shell helpers.
///
/// * `quiet CMD` shows the command's output only if it fails.
/// * `refused CMD` prints the command's status and error, and complains if it changed a file in `node`.
/// * `start FILE ARGS` joins, and runs the command that `join` suggests until the shell exits.
const HELPERS: &str = r#"
quiet() { "$@" > output 2>&1 || cat output; }
snapshot() { find node -maxdepth 1 -type f -printf '%p %i %T@\n' 2> /dev/null | sort; }
refused() {
    local before=$(snapshot); "$@" 2> errors; echo "$? $(head -n 1 errors)"; [ "$before" = "$(snapshot)" ] || echo changed
}
start() {
    local daemon=$(remuda join "$@" --dir node 2>&1 | sed -n 's/.*, run: //p')
    eval "exec $daemon" 2>> log &
    trap 'kill $(jobs -p); wait' EXIT
}
"#;

#[test]
fn bundles_are_checked_and_edited_files_are_kept() -> Result<()> {
    let machine = Machine::bare()?;
    let package = std::env::var("CARGO_MANIFEST_DIR")?;
    // No daemon is started, and no connection is made to these addresses.
    let prelude = format!(
        "{HELPERS}template={package}/../packaging/etc/server.toml
        quiet remuda cluster init prod 127.0.0.1 127.0.0.2 192.0.2.1\n"
    );
    let cases = [
        (
            "secrets are private, and the CA's key is in no bundle",
            r#"umask 077; quiet remuda join 127.0.0.1.bundle --dir node; ca=~/.config/remuda/ca/prod
            stat -c '%a %n' 127.0.0.1.bundle node node/*; stat -c %a $ca/ca.key
            cut -d . -f 2 127.0.0.1.bundle | base64 -d 2> /dev/null | grep -o 'BEGIN PRIVATE' | wc -l; cmp -s node/replica.key $ca/ca.key || echo different"#,
            "600 127.0.0.1.bundle\n755 node\n644 node/ca.pem\n600 node/replica.key\n644 node/replica.pem\n644 node/server.toml\n\
             600\n1\ndifferent\n",
        ),
        (
            "the package's template is replaced, and repeating changes nothing",
            r#"mkdir node; cp $template node; fold -w 70 127.0.0.1.bundle | quiet remuda join - --dir node; grep ^replica_id node/server.toml
            before=$(snapshot); quiet remuda join 127.0.0.1.bundle --dir node; [ "$before" = "$(snapshot)" ] || echo changed"#,
            "replica_id = 1\n",
        ),
        (
            "edits survive",
            "mkdir node; { echo '# mine'; cat $template; } > node/server.toml; refused remuda join 127.0.0.1.bundle --dir node
            rm node/*; quiet remuda join 127.0.0.1.bundle --dir node; echo '# mine' >> node/server.toml
            remuda join 127.0.0.1.bundle --dir node 2>&1 | grep kept; tail -n 1 node/server.toml
            refused remuda join 127.0.0.1.bundle --dir node --listen 0.0.0.0",
            "2 error: {}/server.toml was edited {} not overwritten{}\nkept {}\n# mine\n2 error: {} was edited{}\n",
        ),
        (
            "a truncated or foreign bundle changes nothing",
            "head -c 900 127.0.0.1.bundle | refused remuda join - --dir node; refused remuda join 192.0.2.1.bundle --dir node; ls -d node 2> /dev/null
            quiet remuda join 127.0.0.1.bundle --dir node; refused remuda join 127.0.0.2.bundle --dir node
            quiet remuda cluster init test 127.0.0.1 --dir test; refused remuda join test/127.0.0.1.bundle --dir node
            refused remuda login prod 127.0.0.1.bundle",
            "2 error: standard input: the bundle is truncated{}\n2 error: {} 192.0.2.1, which is not an address of this machine{}\n\
             2 error: this bundle is for replica 2 {}\n2 error: the bundle belongs to another cluster{}\n2 error: this is a replica's bundle{}\n",
        ),
        (
            "a replica behind NAT remembers its listen address",
            "quiet remuda join 192.0.2.1.bundle --dir node --listen 0.0.0.0; quiet remuda join 192.0.2.1.bundle --dir node
            grep -E '^(client|peer|admin)' node/server.toml",
            "client = \"0.0.0.0:7400\"\npeer = \"0.0.0.0:7401\"\nadmin = \"127.0.0.1:7402\"\n",
        ),
        (
            "a cluster cannot start larger than it may grow",
            "refused remuda cluster init large r{1..8}",
            "2 error: a cluster has at most 7 replicas{}\n",
        ),
        (
            "a CA is never shared or replaced by accident",
            "refused remuda cluster init prod r1 r2 r3; refused remuda cluster init other 127.0.0.1
            refused remuda cluster init 10.0.0.1 10.0.0.2; refused remuda cluster init other r1 r1
            refused remuda cluster init other r1 --tls-name 'a b'; ls ~/.config/remuda/ca | grep -c other",
            "2 error: the cluster prod was created with other replicas{}\n2 error: {}127.0.0.1.bundle already exists{}\n\
             2 error: a cluster's name must be{}\n2 error: r1 is listed twice{}\n2 error: \"a b\" is not a valid host{}\n0\n",
        ),
    ];
    for (name, script, expected) in cases {
        machine.shows(&[(name, &format!("{prelude}{script}"), expected)])?;
    }
    Ok(())
}

#[test]
fn one_directory_holds_a_replica_and_a_host() -> Result<()> {
    let _permit = Permit::take();
    let machine = Machine::bare()?;
    let ports = Ports::take()?;
    let script = format!(
        r#"{HELPERS}cd ~; chmod a+x ~; export REMUDA_AGENT__DRAIN=true
        quiet remuda cluster init prod {replica}; start *.bundle
        remuda --endpoints unix:$PWD/node/replica/admin.sock --ca node/ca.pem account create me --role admin --invite > me
        quiet remuda login prod me; export REMUDA_CLUSTER=prod; quiet remuda pool create ci
        invite() {{ remuda account create "$@" --role join --pools ci --invite > $1; }}
        invite once --uses 1; invite brief --expires 1s
        refused remuda join me --dir node; refused remuda join once --dir node --pool gpu
        start once --workers 2 --listen {agent}
        remuda run --pool ci --wait 30s -- echo hello; remuda worker list -o jsonl | wc -l
        when '! remuda join brief --dir probe'; refused remuda join brief --dir node
        refused remuda join once --dir other; ls -d other 2> /dev/null
        before=$(snapshot); quiet remuda join once --dir node; [ "$before" = "$(snapshot)" ] || echo changed
        quiet remuda join once --dir node --workers 3; grep ^count node/agent.toml; stat -c %a node/join.token
        echo '# mine' >> node/agent.toml; quiet remuda join once --dir node --workers 3; refused remuda join once --dir node --workers 4"#,
        replica = ports.client(1),
        agent = ports.executions(1),
    );
    let expected = "2 error: this invite is for `remuda login`{}\n2 error: the invite does not cover the pool gpu, only ci\n\
        hello\n2\n6 error: the invite has expired{}\n4 error: the invite has already been used{}\ncount = 3\n600\n\
        2 error: {}/agent.toml was edited{}\n";
    machine.shows(&[("a replica and a host", &script, expected)])
}

#[test]
fn later_bundles_keep_the_names_and_cannot_create_a_cluster() -> Result<()> {
    let machine = Machine::bare()?;
    let ports = Ports::take()?;
    // No daemon is started, and `join` finds these ports closed.
    let prelude = format!(
        "{HELPERS}export XDG_CONFIG_HOME=$PWD/config; ca=config/remuda/ca/prod; first={} second={}
        bundle=127.0.0.1-${{first#*:}}.bundle
        quiet remuda cluster init prod $first --tls-name lb.example; quiet remuda join $bundle --dir node
        log_in() {{ mkdir -p config/remuda/clusters; jq -n --arg first $first --rawfile ca $ca/ca.pem \
            '{{endpoints: [$first], $ca, token: (\"remuda_me_\" + \"07\" * 32)}}' > config/remuda/clusters/$1.json; }}
        has_name() {{ remuda cert show node/replica.pem | grep -c lb.example; }}\n",
        ports.client(1),
        ports.client(5),
    );
    let cases = [
        (
            "a renewal keeps the balancer's name until it is removed",
            "quiet remuda cluster init prod; quiet remuda join $bundle --dir node; has_name
            quiet remuda cluster init prod --remove-tls-name lb.example; quiet remuda join $bundle --dir node; has_name",
            "1\n0\n",
        ),
        (
            "release 0.2.0 did not record the name",
            "rm $ca/cluster.json; echo $first > $ca/replicas; sleep 1; quiet remuda cluster init prod
            refused remuda join $bundle --dir node",
            "2 error: the installed certificate is valid for lb.example, but the bundle's is not{}\n",
        ),
        (
            "any login shows that the cluster has run",
            "quiet remuda cluster init prod; quiet remuda join $bundle --dir before; log_in colleague
            quiet remuda cluster init prod; quiet remuda join $bundle --dir after; grep -H bootstrap {before,after}/server.toml",
            "after/server.toml:bootstrap = false\n",
        ),
        (
            "a change needs confirmation, and updates the login",
            "log_in prod; refused remuda cluster init prod $second; quiet remuda cluster init prod $second --change
            [ $(jq -r '.endpoints[]' config/remuda/clusters/prod.json) = $second ] && echo updated
            cut -d . -f 1 127.0.0.1-${second#*:}.bundle",
            "2 error: the cluster prod was created with other replicas{} add --change{}\nupdated\nremuda_bundle_v2\n",
        ),
        (
            "a lost CA is not replaced by accident, and can be replaced on purpose",
            "log_in prod; rm -r $ca *.bundle; refused remuda cluster init prod $first; ls config/remuda/ca
            quiet remuda cert ca --dir $ca; refused remuda cluster init prod
            quiet remuda cluster init prod $first --change --tls-name lb.example; refused remuda join $bundle --dir node
            cat $ca/ca.pem >> node/ca.pem; quiet remuda join $bundle --dir node",
            "2 error: the CA of the cluster prod is not in {} Restore that directory from your backup{}\n\
             2 error: the replicas of the cluster prod are not recorded{}\n\
             2 error: the bundle belongs to another cluster{} may hold the cluster's only data\n",
        ),
        (
            "a restore checks the backup first, and never overwrites data",
            "echo text > backup; refused remuda join $bundle --dir node --restore backup
            mkdir -p node/replica/replica; refused remuda join $bundle --dir node --restore backup",
            "2 error: backup: {}\n2 error: {} holds a replica's data{}\n",
        ),
    ];
    for (name, script, expected) in cases {
        machine.shows(&[(name, &format!("{prelude}{script}"), expected)])?;
    }
    Ok(())
}
