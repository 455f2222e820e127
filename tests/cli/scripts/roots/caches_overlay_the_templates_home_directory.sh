# Tests that a job's home directory has the template's files and only that job's caches.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

## the template's tools and the job's caches are there, and its credentials are not
prepare='cd; mkdir -p .cargo/bin .cache/browser; touch .cargo/bin/cargo .cache/browser/chrome'
set_root "root.prepare=['sh', '-c', '$prepare']"; printf 'built\nresult\n' > .gitignore; commit
job 'touch built; cd; mkdir -p .cargo/registry .cache/pip; touch .cargo/registry/a .cache/pip/b .netrc' .
job 'ls; touch result; cd; find . -type f ! -path "*/remuda[/.]*" | sort' . --fetch result
#> README
#> built
#> ./.cache/browser/chrome
#> ./.cache/pip/b
#> ./.cargo/bin/cargo
#> ./.cargo/registry/a
test -e result

## no other key, team or kind of pool finds them
find='find / -xdev -name mine 2> /dev/null; find ~ /work -name mine 2> /dev/null; true'
as() { job "$3" --job-label job-key=$1 --job-label team=$2; }
as k web 'mkdir -p ~/.npm; touch ~/.npm/mine'; as other web "$find"; as k ops "$find"; job "$find"
#> [exit 0]
as k web "$find"
#> /root/.npm/mine
set_root root.from=; as k web 'find ~/ -name mine'; set_root root.from=$HOME/system

## a link in the place of a cache leads nowhere
mkdir -p ~/host/repository; touch ~/host/repository/precious
job "ln -s $HOME/host ~/.m2; ln -s $HOME/host ~/.npm" --job-label job-key=links; job 'ls -A ~' --job-label job-key=links
ls ~/host/repository
#> precious

## the home directory has the template's mode, with and without caches
for mode in 755 700; do
  set_root "root.prepare=['sh', '-c', 'echo tool > /root/tool; chmod 644 /root/tool; chmod $mode /root']"
  for flag in --wait-clean --job-label=job-key=modes; do
    remuda run --wait 20s $flag -- sh -c 'echo $(stat -c %a /root) $(su joe -c "cat /root/tool" 2> /dev/null)'
  done
done
#> 755 tool
#> 755 tool
#> 700
#> 700
