# Tests the host's files in /tmp that an entered command names. They are read-only, and hide none of the job's.
#: use basics
#: use enter
#: requires has_namespaces
#: dev --workers 1

use_directory
shared=$(mktemp -d -p /tmp); trap 'rm -rf $shared' EXIT; export S=${shared#/tmp/}
step() { remuda enter w-1 --job steps --keep -- "$@"; }

## a step sees the current version of a script that it names, and fails without naming it
echo 'echo one' > $shared/step.sh; lease steps
step sh $shared/step.sh; step sh -c 'sh /tmp/$S/step.sh 2>/dev/null || echo failed'
#> one
#> failed
rm $shared/step.sh; echo 'echo two' > $shared/step.sh; remuda enter w-1 --job steps -- sh $shared/step.sh
#> two

## the job's own file or socket wins over an older one of the host
echo stale > $shared/result; lease steps; step sh -c 'mkdir /tmp/$S; echo fresh > /tmp/$S/result'
chmod 600 $shared/result; echo newer >> $shared/result; step cat $shared/result
#> fresh
ssh-agent -Da $shared/agent > /dev/null & when "test -S $shared/agent"
step sh -c 'ssh-keygen -qN "" -t ed25519 -C own -f key; eval $(ssh-agent -a /tmp/$S/agent) >/dev/null; ssh-add -q key'
SSH_AUTH_SOCK=$shared/agent remuda enter w-1 --job steps -- ssh-add -L | cut -d' ' -f3
#> own
kill $!

## a write to a file of the host fails, instead of being lost or reaching the next job
touch $shared/output $shared/other; lease steps
for change in "echo mine >$shared/output" "touch new; mv new $shared/output" "rm $shared/output"; do
  step sh -c "$change" 2> /dev/null || echo failed
done
OUTPUT=$shared/other remuda enter w-1 --job steps -- sh -c 'echo mine >$OUTPUT' 2>&1 | grep -o 'Read-only file system'; cat $shared/*
#> failed
#> failed
#> failed
#> Read-only file system

## so does a write to a directory of the host, even in a later step
touch $shared/input; lease steps; step cat $shared/input
for target in $shared $shared/new $shared/input.out; do step cp /etc/passwd $target 2> /dev/null || echo failed; done
OUT=$shared remuda enter w-1 --job steps -- sh -c 'mkdir -p $OUT/build' 2>&1 | grep -o 'Read-only file system'; ls $shared
#> failed
#> failed
#> failed
#> Read-only file system
#> input
