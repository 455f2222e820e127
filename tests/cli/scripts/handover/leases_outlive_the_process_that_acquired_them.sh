# Tests renewals by job, saved leases, and the warnings about abandoned leases.
#: dev --secure --workers 2
#: use basics
#: use python
#: requires has_python_tools
#: setup install_python_client
export REMUDA_CACERT=~/dev/certs/ca.pem REMUDA_TOKEN_FILE=~/dev/admin.token
acquire() { remuda acquire --pool default/w-1 --wait 20s --job "$@" -o json 2> /dev/null | jq -r .lease.epoch; }
granted() { remuda renew w-1 --job "$@" -o json | jq -r '.results[0].granted | rtrimstr("s") | tonumber / 600 | round'; }

## a renewal by job has the usual limits
configure lease.max=2h; acquire build > /dev/null; granted build --ttl 1h; granted build --ttl 9h
#> 6
#> 12
exits 3 JOB_NOT_FOUND remuda renew w-1 --job other
quiet remuda account create stranger --role client --out stranger.token
exits 6 ROLE_MISSING remuda renew w-1 --job build --token-file stranger.token
quiet remuda stop build; exits 4 LEASE_ENDED remuda renew w-1 --job build
#> [exit 0]

## a reused id needs its epoch for a renewal, and for a return
first=$(acquire nightly); remuda return w-1 --job nightly > /dev/null; second=$(acquire nightly)
exits 4 EPOCH_NEEDED remuda renew w-1 --job nightly; exits 4 LEASE_ENDED remuda renew w-1 --job nightly --epoch $first
quiet remuda renew w-1 --job nightly --epoch $second; exits 4 EPOCH_NEEDED remuda return w-1 --job nightly
quiet remuda return w-1 --job nightly --epoch $second
#> [exit 0]

## Python and the command line exchange lease files
acquire shared --lease-file first.json > /dev/null
python - << 'END'
import pytest, remuda
with remuda.connect() as client:
    with client.resume("first.json") as first, client.lease(wait=20, ttl=600) as second:
        first.run(["echo", "resumed"])
        pytest.raises(FileExistsError, second.save, "first.json")
        second.save("second.json")
        second.detach()
    pytest.raises(remuda.LeaseLost, client.resume, "first.json")
    pytest.raises(remuda.LeaseLost, client.renew_job, first.name, first.job)
END
remuda exec --lease-file second.json -- echo saved; quiet remuda return --lease-file second.json
#> resumed
#> saved

## a resumed worker does not replay the first command, and a file with a rounded epoch is not overwritten
python - << 'END'
import json, pathlib, pytest, remuda
with remuda.connect() as client, client.lease(wait=20, ttl=600) as worker:
    worker.run("echo >> runs; wc -l < runs", shell=True)
    file = pathlib.Path("lease.json")
    worker.save(file)
    worker.detach()
    file.write_text(json.dumps(json.loads(file.read_text()) | {"epoch": float(worker.epoch)}))
    with client.resume(file) as resumed, client.lease(wait=20) as other:
        resumed.run("echo >> runs; wc -l < runs", shell=True)
        pytest.raises(FileExistsError, other.save, file)
END
#> 1
#> 2

## Python warns about abandoned leases, and needs the epoch of a reused id unless it holds the lease
python - << 'END'
import gc, logging, pytest, remuda
logging.basicConfig(format="%(message)s")
with remuda.connect() as client:
    name = client.lease("default/w-1", job="nightly", wait=20).name
    client.workers()
    gc.collect()
    refused = pytest.raises(remuda.Error, client.return_worker_to_pool, name, "nightly").value
    print(refused.reason, flush=True)
    client.return_worker_to_pool(name, "nightly", epoch=int(refused.facts["epoch"]))
    own = client.lease("default/w-1", job="nightly", wait=20)
    client.return_worker_to_pool(own.name, "nightly")
    held = client.lease(wait=20)
END
#> the lease of {} is no longer renewed and will expire, because its worker object no longer exists
#> EPOCH_NEEDED
#> the lease of {} is no longer renewed and will expire, because its client was closed
