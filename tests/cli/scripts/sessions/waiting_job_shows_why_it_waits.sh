# Tests what a user sees while a job waits for a worker.
#: use status_line
#: dev --workers 1
#: setup remuda acquire --job build-7 --ttl 10m

## each reason has its own message (hashicorp/waypoint#4279)
status_line
#> waiting for a worker of default: place 1. 1 in use
COLS=120 status_line --selector gpu=h100
#> waiting for a worker of default: none has gpu=h100. Labels there: arch={}os=linux
remuda pool create empty > /dev/null; status_line --pool empty; remuda pool delete empty > /dev/null
#> waiting for a worker of empty: the pool has no workers

## a narrow terminal, and Ctrl-C (bombshell-dev/clack#132, earonesty/grun#1)
COLS=25 status_line; when '! remuda jobs | grep waiting'
#> waiting for a worker of…

## a pipe gets no status line (pingcap/tiup#2657)
remuda run --wait 2s -- echo ran
#> error: no worker of pools/default became free within 2s: 1 in use
#> hint: `remuda jobs` {}
#> reason: NO_AVAILABLE_WORKER
#> [exit 125]

## the list, and one job
remuda run --job test-1 --wait 1m -- true & when 'remuda jobs | grep test-1'; typed 'remuda jobs' | tr -s ' '
#> JOB STATE WORKER SINCE TOOK BY ABOUT
#> test-1 waiting default {}s {} place 1{}
#> build-7 running default/w-1 {}
typed 'remuda jobs test-1' | head -n 1
#> test-1 has waited for a worker of default for {}s: place 1. 1 in use.
remuda jobs build-7 | head -n 2
#> build-7 has run for {}.
#>   worker {}default/w-1 on {}
remuda jobs -o jsonl | wc -l
#> 2
kill $!; wait; when '! remuda jobs | grep waiting'

## a narrow table keeps names whole, and a pipe gets every column (rocky-data/rocky#2025)
COLS=30 typed 'remuda worker list'
#> WORKER       STATE {}…
#> default/w-1  Busy {}…
COLS=0 typed 'remuda worker list' | grep -c os=linux
#> 1
remuda worker list | grep -c os=linux
#> 1

## several pools (flux-framework/flux-core#4603)
remuda return > /dev/null; remuda pool create b > /dev/null; remuda run -- echo ran
#> ran
REMUDA_POOL=default remuda run -- echo ran
#> ran
REMUDA_POOL=gone remuda run --pool default -- echo ran
#> ran
REMUDA_POOL=gone remuda run -- true 2>&1 | head -n 1
#> error: pool gone not found: REMUDA_POOL names it; the cluster has b, default
