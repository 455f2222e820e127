# Tests what `remuda dev` prints if its ports or its directory are in use, and if a replica exits.
#: requires type jq python3
#: use basics
#: dev --workers 0
cd

## the ports of another cluster
port=${REMUDA_ENDPOINTS##*:}
exits 1 "error: port $port is taken by another \`remuda dev\` (pid " remuda dev --base-port $port
grep -qF http://127.0.0.1:$((port + 2))/console/ errors && grep -q -e '--base-port 0' errors
#> [exit 0]

## the port of another program
port=$((FIRST_PORT + 31))
python3 -uc "import socket, time; s = socket.create_server(('127.0.0.1', $port)); print(); time.sleep(60)" > listening &
when '[ -s listening ]'; exits 1 "port $port is taken by " remuda dev --base-port $((port - 1)) --replicas 1 --workers 0
kill $!; grep -cF "(pid $!); use --base-port 0 to pick free ports" errors
#> 1

## the directory of another cluster
cp dev/dev.json before; exits 1 'dev is in use by another `remuda dev`' remuda dev --base-port 0 --data-dir dev
diff before dev/dev.json
#> [exit 0]

## the addresses are printed only at a terminal
(when 'grep ready seen'; printf '\3') | raw 'remuda dev --base-port 0 --replicas 1 --workers 0' > seen
port=$(sed -n 's/^  export REMUDA_ENDPOINTS=127.0.0.1:\([0-9]*\)\s*$/\1/p' seen)
grep -cF "Console: http://127.0.0.1:$((port + 2))/console/#/sign-in?token=" seen
#> 1
grep export dev.log
#> [exit 1]

## the error of a replica that exits
sed -i '1i colour = 1' dev/config/replica-1.toml; kill -KILL $(dev_pid replica 1)
when 'grep "^replica 1 (pid .*colour" dev.log'
#> [exit 0]
