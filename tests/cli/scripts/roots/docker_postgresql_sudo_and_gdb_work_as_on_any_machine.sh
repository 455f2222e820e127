# Tests programs that need a whole system, in a complete copy of the host's.
#: slow installs 600 MB of Debian's packages; `make test-roots`
#: requires has_fresh_roots
#: use roots
#: dev --workers 1 --root host
#: timeout 1200

# build_and_run ENGINE: builds an image, runs it with a port and with a volume, and lists what the next job finds.
build_and_run() {
  cp /bin/busybox .
  printf '%s\n' 'FROM scratch' 'COPY busybox /bin/' 'RUN ["/bin/busybox", "--install", "-s", "/bin"]' \
    'RUN echo built > /page; chown 806984 /page' > Dockerfile
  remuda run . --wait-clean -- sh -c "$1 build -t shop . > log 2>&1 || cat log
    $1 run --pull never -d -p 8080:80 shop httpd -f -h / > log 2>&1 || cat log
    curl -s --retry 9 --retry-all-errors 127.0.0.1:8080/page
    $1 run --pull never --rm -v \$PWD:/src shop cat /src/README 2> log || cat log"
  job "$1 images -q; $1 ps -aq"
}

## the template
install='apt-get update && apt-get install -y --no-install-recommends'
install+=' docker.io iptables podman crun netavark uidmap postgresql sudo gdb curl busybox-static'
start='dockerd > /var/log/dockerd.log 2>&1 & until docker info > /dev/null 2>&1; do sleep .1; done'
remuda pool update default --set "root.prepare=['sh', '-c', '$install']" --set "root.start=['sh', '-c', '$start']" \
  > /dev/null
until fact root | grep 'prepared\|failed'; do sleep 2; done
#> {}prepared{}
#: timeout 240

## Docker
# Use the client of Debian's package, even if the host has another one in /usr/local.
build_and_run /usr/bin/docker
#> built
#> x

## Docker with BuildKit
build_and_run 'env DOCKER_BUILDKIT=1 /usr/bin/docker'
#> built
#> x

## Podman
build_and_run podman
#> built
#> x

## apt-get under sudo, by a new user
job 'useradd -m ann; echo "ann ALL=(ALL) NOPASSWD: ALL" > /etc/sudoers.d/ann
  su ann -c "sudo apt-get install -y sl" > log 2>&1 || cat log; ls /usr/games/sl'
#> /usr/games/sl
job 'ls /usr/games/sl || id ann' 2> /dev/null
#> [exit 1]

## PostgreSQL under its own user
job 'pg_createcluster $(ls /usr/lib/postgresql | tail -n 1) ci -p 5555 -o ssl=off --start > log 2>&1 || cat log
  sudo -u postgres psql -p 5555 -Atc "select current_user"'
#> postgres
job 'pg_lsclusters | grep 5555'
#> [exit 1]

## gdb -p
job 'sleep 999 > /dev/null 2>&1 & gdb -p $! -batch -ex "info proc" 2>&1 | grep ^exe'
#> exe = '/usr/bin/sleep'
