# Tests a bundle that lists every current member, but predates the latest change of replicas.
#: requires type python3 ss
#: use basics
#: use replicas

## a removed replica cannot add itself again, even after a reinstallation
cd; start_cluster
quiet remuda cluster init prod "$(address 0)" "$(address 1)" --change; cp "$(bundle 1)" outdated
quiet remuda join outdated --dir r1
quiet remuda cluster init prod "$(address 0)" --change; join_replica 0
crash_replica 0; start_replica 0; when 'remuda pool list'
for directory in r1 reinstalled; do exits 2 'has a newer certificate' remuda join outdated --dir $directory; done

quiet remuda cluster init prod "$(address 0)" "$(address 1)" --change
quiet exits 0 'keeps its backups on its data disk' remuda join "$(bundle 1)" --dir reinstalled; join_replica 1
#> [exit 0]

## a certificate that cannot be read does not make the bundle current
cd; remuda server --config r0/server.toml --set listen.peer=127.0.0.1:$((FIRST_PORT + 5)) &> r0.log &
python3 - $((FIRST_PORT + 1)) $((FIRST_PORT + 5)) $! > forwarder.log 2>&1 << 'END' &
import select, socket, subprocess, sys
with socket.create_server(("127.0.0.1", int(sys.argv[1]))) as listener:
    # The replica calls its own address every few seconds. The only forwarded connection must be that of `remuda join`.
    while True:
        caller, (_, port) = listener.accept()
        owner = subprocess.check_output(["ss", "-Htnp", f"sport = :{port} and dport = :{sys.argv[1]}"], text=True)
        if "pid=" in owner and f"pid={sys.argv[3]}," not in owner:
            break
        caller.close()
        print("refused the replica", flush=True)
replica = socket.create_connection(("127.0.0.1", int(sys.argv[2])))
while data := (source := select.select([caller, replica], [], [])[0][0]).recv(65536):
    (replica if source is caller else caller).sendall(data)
END
trap 'kill $(jobs -p) 2> /dev/null; wait' EXIT
when 'grep refused forwarder.log && as_owner pool list'
exits 2 'cannot tell whether this bundle is outdated' remuda join outdated --dir unsure
#> [exit 0]
