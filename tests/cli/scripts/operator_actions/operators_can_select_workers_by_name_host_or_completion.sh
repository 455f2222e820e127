# Tests draining several workers or a whole host, tab completion, and applying printed settings again.
#: use basics
#: dev
#: setup remuda pool create farm
#: setup agent_settings vm-2 "$(for name in a b; do worker farm $name 'labels.host = "vm-2"'; done)"
#: setup agent_settings vm-20 "$(worker farm c 'labels.host = "vm-20"')"
#: agent vm-2.toml
#: agent vm-20.toml

# tab WORD...: prints bash's completions for the last word.
tab() { COMP_WORDS=(remuda "$@") COMP_CWORD=$#; _clap_complete_remuda remuda "${!#}"; echo "${COMPREPLY[@]}"; }
# Completion offers nothing if the cluster needs more than half a second to respond, so this presses Tab again.
offered() { until tab "$@" | grep .; do sleep 0.05; done; }

## one wrong name changes nothing (kubernetes/kubernetes#97907)
when_workers available 5; remuda worker cordon a nosuch b
#> error: no worker has the id nosuch
#> [exit 3]
remuda worker list | grep -c Available
#> 5

## an empty selection does not mean every host (planetlabs/draino#29)
for option in '' --host= --selector= --host=vm-3; do remuda worker drain $option 2> /dev/null; echo $?; done | xargs
#> 2 2 2 3
remuda worker list | grep -c Available
#> 5

## a host's workers all close at once, and their jobs end by themselves (kubernetes-sigs/kubespray#4747)
quiet remuda acquire --pool farm/a; typed 'remuda worker drain --host vm-2' > drained &
when_workers available 3; remuda run --pool farm -- printenv REMUDA_WORKER
#> pools/farm/workers/c
remuda exec -- echo continues
#> continues
kill -0 $! && remuda return > /dev/null; wait; sort drained | grep free
#> farm/a is free, and cordoned.
#> farm/b is free, and cordoned.
remuda worker uncordon --host vm-2 > /dev/null; when_workers available 5
#> remuda: removed from farm/a, farm/b: cordon of host=vm-2 by {}

## Tab
eval "$(remuda completions bash)"; offered run --pool f
#> farm
offered worker drain farm/
#> farm/a farm/b farm/c
offered worker drain --host vm-2
#> vm-2 vm-20
tab jo
#> job{}

## Tab asks the cluster that the line names, and offers nothing if it is down (kubernetes/kubectl#1851, #1757)
eval "$(remuda completions bash)"; endpoints=$REMUDA_ENDPOINTS; export REMUDA_ENDPOINTS=unix:$PWD/none; tab run --pool f
#>
offered --endpoints $endpoints run --pool f
#> farm

## settings are printed as they are typed (hashicorp/nomad#10759, docker/go-units#31)
settings() { remuda pool get farm --toml | grep -v '^#'; }
for size in 40GiB 40GB 1.5GiB 1073741825; do
  quiet remuda pool update farm --set cache_bytes=$size --set 'description=a "b"'; settings > pool.toml
  remuda pool apply -f pool.toml > /dev/null; settings | diff pool.toml -; grep cache_bytes pool.toml
done
#> cache_bytes = "40GiB"
#> cache_bytes = "40GB"
#> cache_bytes = "1536MiB"
#> cache_bytes = 1073741825
for size in -1GiB 99999999999TiB; do exits 2 cache_bytes remuda pool update farm --set cache_bytes=$size; done
