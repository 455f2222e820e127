# Tests that a pool keeps its settings as they were given, and warns about those that cannot take effect.
#: use basics
#: dev --workers 0
create() { remuda pool create "$1" --set "$2" --set "${3:-max_uses=0}" > /dev/null; }
update() { remuda pool update "$1" --set "$2" > /dev/null; }
given() { remuda pool get "$1" --toml 2> /dev/null; }
effective() { remuda pool get "$1" --toml --all 2> /dev/null; }
probe() { echo "{name = '$1', exec = {command = ['true']}, $2}"; }

## two slow probes share a short cleaning.timeout
create slow cleaning.timeout=70s "health.probes=[$(probe a 'timeout = "25s"'), $(probe b 'timeout = "25s"')]"
#> warning: pool slow: health.check_timeout: 42.5s is in effect, {}

## a probe that can flap has time for all 60 tries
create flapping "health.probes=[$(probe a 'period = "5s", success_threshold = 2, failure_threshold = 2')]"
effective flapping | grep check_timeout
#> check_timeout = "6m 11s"

## a period survives a check_timeout that is too short for it
create period "health.probes=[$(probe a 'period = "10s", failure_threshold = 6')]"
update period health.check_timeout=10s
#> warning: pool period: health.probes: a period of 100ms is in effect for `a` instead of 10s, {}
given period | sed 's/"period"/"copy"/' | remuda pool apply -f -
#> warning: pool copy: health.probes: a period of 100ms is in effect for `a` instead of 10s, {}
#> pools/copy created
update period health.check_timeout=2m
effective period | grep -o 'period = "10s"'
#> period = "10s"

## a step for an attempt that no return reaches
create late cleaning.attempts=2 "cleaning.steps=[{name='stop', kind='stop'}, {name='wipe', kind='files', from_attempt=3}]"
#> warning: pool late: cleaning.steps: the step `wipe` runs only when a worker in Maintenance is retried {}
update late maintenance.retries=0
#> warning: pool late: cleaning.steps: the step `wipe` never runs, {}

## a value that equals its default stays set
quiet remuda pool create fixed
printf '[[pool]]\nname = "fixed"\ncleaning.timeout = "1m"\n' | remuda pool apply -f -
#> note: pools/fixed keeps its values, and has recorded which of them the file sets
#> pools/fixed unchanged
update fixed lease.stop_grace=10s
effective fixed | grep ^timeout
#> timeout = "1m"
given fixed | remuda pool apply -f -
#> pools/fixed unchanged

## a full export can still gain a hook
create full "cleaning.folders=['/srv/{worker}']" cleaning.timeout=10m
effective full | quiet remuda pool apply -f -
update full "cleaning.hooks.clean.command=['prune']"
#> warning: pool full: cleaning.steps: for `temp`, a timeout of 534s is in effect instead of 544s, {}

## an edited export keeps its step timeouts when another setting changes
create edited "cleaning.hooks.clean.command=['prune']" cleaning.timeout=1h
steps=$(printf '{name="%s", kind="%s"},' stop{,} strays{,} mounts{,} files{,} temp{,} ipc{,} sockets{,})
steps+='{name="clean", kind="hook", command=["prune"]}, {name="baseline", kind="baseline", timeout="7m"}'
{ given edited; echo "steps = [$steps]"; } | quiet remuda pool apply -f -
update edited 'root.from=""'
effective edited | grep -c '"7m"'
#> 1

## the built-in steps make room for emptying the directories after a reset
create tight "cleaning={timeout='20s', folders=['/srv/{worker}'], reset={command=['true']}}"
remuda pool get tight --output json | grep -c KIND_TEMP
#> 1

## a change that contradicts a default value is accepted, as in earlier releases
create grown cleaning.timeout=1m
update grown "cleaning.hooks.clean={command=['prune'], timeout='2m'}"
#> warning: pool grown: cleaning.timeout: 180s is in effect instead of 60s, {}
