# Tests joining as a replica and as a host in one directory, and the limits of a host's invite.
#: use basics
#: use join
invite() { remuda account create "$@" --role join --pools ci --invite > $1; }

# Joins, and runs the command that `join` suggests until the case ends.
start() {
  daemon=$(remuda join "$@" --dir node 2>&1 | sed -n 's/.*, run: //p')
  eval "exec $daemon" 2>> daemons.log &
  trap 'kill $(jobs -p); wait' EXIT
}

## a replica and a host
cd; chmod a+x .; export REMUDA_AGENT__DRAIN=true
quiet remuda cluster init prod 127.0.0.1:$FIRST_PORT; start ./*.bundle; when '[ -S node/replica/admin.sock ]'
remuda --endpoints unix:$PWD/node/replica/admin.sock --ca node/ca.pem account create ann --role admin --invite > me
quiet remuda login prod me; export REMUDA_CLUSTER=prod; quiet remuda pool create ci
invite once --uses 1; invite brief --expires 1s; refused 2 remuda join me --dir node
#> error: this invite is for `remuda login`{}
refused 2 remuda join once --dir node --pool gpu
#> error: the invite does not cover the pool gpu, only ci

exits 2 "is a replica already" remuda join once --dir node
start once --share-machine --workers 2 --listen 127.0.0.1:$((FIRST_PORT + 101)); remuda run --pool ci --wait 30s -- echo hello
#> hello
remuda worker list -o jsonl | wc -l
#> 2
when '! remuda join brief --dir probe'; refused 6 remuda join brief --dir node
#> error: the invite has expired{}
refused 4 remuda join once --dir other; [ ! -e other ]
#> error: the invite has already been used{}

unchanged joins once; joins once --workers 3; grep ^count node/agent.toml
#> count = 3
stat -c %a node/join.token
#> 600
echo '# mine' >> node/agent.toml; joins once --workers 3; refused 2 remuda join once --dir node --workers 4
#> error: {}/agent.toml was edited{}
