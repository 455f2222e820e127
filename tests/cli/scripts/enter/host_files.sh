# Tests the host's files in /tmp that an entered command names. Each lease gets its own copies.
#: use basics
#: use enter
#: requires has_namespaces
#: dev --workers 1

use_directory
shared=$(mktemp -d -p /tmp); trap 'rm -rf $shared' EXIT; export S=$shared
step() { remuda enter w-1 --job steps --keep -- "$@"; }

## a script that one step has named is whole in the next, and follows the host's changes
echo 'echo one' > $shared/step.sh; lease steps
step sh -n $shared/step.sh; step sh -c 'sh $S/step.sh'
#> one
echo 'echo two; rm $0' > $shared/step.sh; remuda enter w-1 --job steps -- sh $shared/step.sh; ls $shared
#> two
#> step.sh

## the job's own file or socket wins over an older one of the host
echo stale > $shared/result; lease steps; step sh -c 'mkdir $S; echo fresh > $S/result'; step cat $shared/result
#> fresh
ssh-agent -Da $shared/agent > /dev/null & when "test -S $shared/agent"
step sh -c 'ssh-keygen -qN "" -t ed25519 -C own -f key; eval $(ssh-agent -a $S/agent) >/dev/null; ssh-add -q key'
SSH_AUTH_SOCK=$shared/agent remuda enter w-1 --job steps -- ssh-add -L | cut -d' ' -f3
#> own
kill $!

## a job changes no file or directory of the host, so the next job finds nothing of it
mkdir $shared/build; echo stale > $shared/result; lease steps
remuda enter w-1 --job steps -- sh -c "echo mine > $shared/result; mkdir -p $shared/build; touch $shared/build/left"
lease next; remuda enter w-1 --job next -- sh -c "cat $shared/result; rm -rf $shared/build"; ls $shared/build
#> stale
