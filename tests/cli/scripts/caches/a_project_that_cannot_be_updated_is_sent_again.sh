# Tests a cached project in which root has left files, as `docker run -v "$PWD:/src"` does.
#: requires is_root && has_namespaces
#: use basics

# plant DIRECTORY: creates a directory of root's in the project while a job runs.
plant() {
  local job work
  job=$(remuda run -d . -- sh -c 'touch waiting; until [ ! -e waiting ]; do sleep 0.05; done')
  when "find $STATE -name waiting | grep ."; work=$(dirname "$(find $STATE -name waiting)")
  mkdir $work/$1; touch $work/$1/f; rm $work/waiting; remuda logs -f $job
}
check() {
  mkdir src; touch src/a.py; echo '*.o' > .gitignore
  for directory in src/__pycache__ build; do
    plant $directory; remuda run . --wait-clean -- sh -c 'find * | sort | xargs; touch a.o'
  done
  remuda run . --wait-clean -- ls -m
}

## an agent that runs as root
dev; STATE=~/dev; check
#> remuda: the upload to default/w-1 was repeated without the cached project, because it failed ({}Permission denied)
#> README src src/a.py
#> remuda: the upload to default/w-1 was repeated without the cached project, because it failed ({}Permission denied)
#> README src src/a.py
#> README, a.o, src

## a failure in the middle of a large upload
dev; mkdir a; echo 1 > a/f; remuda run . --wait-clean -- true; chown -R root "$(find ~/dev -path '*/kept/*' -name a)"
echo 2 > a/f; head -c 30M /dev/urandom > z; remuda run . -- cat a/f
#> remuda: the upload to default/w-1 was repeated without the cached project, because it failed ({}Permission denied)
#> 2

## root's file gets a new time during a lease
dev; touch -d '1 hour ago' README; touch newer; quiet remuda acquire --wait 20s; remuda exec . -- true
chown root "$(find ~/dev -name newer)"; echo y > README; touch -d '1 hour ago' README; remuda exec . -- ls -tm
#> newer, README
quiet remuda return

## an unprivileged agent
STATE=$(mktemp -d -p /var/tmp); cp -L ~/bin/remuda "$(dirname "$(realpath ~/bin/remuda)")/remuda-supervisor" $STATE
chown nobody $STATE; mkdir ../bin
printf '#!/bin/sh\ncd /; HOME=%s exec setpriv --reuid=nobody --regid=nogroup --clear-groups %s/remuda %s\n' \
  $STATE $STATE "dev --data-dir $STATE/dev --base-port 0 --replicas 1 --workers 1 --root off" > ../bin/remuda
chmod +x ../bin/remuda; PATH=$PWD/../bin:$PATH dev; trap 'kill $DEV; wait; rm -rf $STATE' EXIT; check
#> remuda: the upload to default/w-1 was repeated without the cached project, because it failed ({}Permission denied)
#> README src src/a.py
#> remuda: the upload to default/w-1 was repeated without the cached project, because it failed ({}Permission denied)
#> README src src/a.py
#> README, a.o, src
