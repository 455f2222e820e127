# Tests what `remuda returns get` and the agent's log show about a hook that failed.
#: use basics
#: dev --workers 0

## an error, and then a timeout
start_workers 1; echo 'echo no such device >&2; seq -f "progress %g" 60; echo 3 failed; exit 1' > hook
configure cleaning.attempts=1 "cleaning.hooks.pre_clean.command=['sh', '$PWD/hook']"
remuda run --wait-clean -- true 2> /dev/null
remuda returns get w-1 | grep -E '^(pre-clean|Skipped|Last|  (progress 60|3 failed|no such))|failed before'
#> pre-clean{}exit status: 1
#> Skipped steps: mounts, files, temp, ipc, sockets, baseline
#> Last output of pre-clean:
#>   progress 60
#>   3 failed
#>   no such device
grep -c 'progress 1.*no such device' ~/agent.log
#> 1

configure cleaning.hooks.pre_clean.timeout=200ms "cleaning.hooks.pre_clean.command=['sleep', '99']"
remuda worker resume w-1 &> /dev/null; when_workers maintenance 1; remuda returns get w-1 | grep ^pre-clean
#> pre-clean{}timed out after 200ms
