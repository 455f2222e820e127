# Tests that repeated jobs find their downloads and build output. tests/cluster/leases/caches.rs tests their isolation.
#: dev --workers 3

run() { remuda run --wait-clean "$@"; }

## two projects in turn, each on a worker of its own
cp -r . ../blog; run . --pool default/w-1 -- true; run ../blog --pool default/w-2 -- true
count='mkdir -p ~/.cache/tool; echo >> ~/.cache/tool/runs; wc -l < ~/.cache/tool/runs'
for _ in {1..6}; do run . -- sh -c "$count"; run ../blog -- sh -c "$count"; done | xargs
#> 1 1 2 2 3 3 4 4 5 5 6 6

## a job returns to the worker of the previous one, although another with its caches was used later
echo '*.o' > .gitignore; run . --pool default/w-1 -- true; run . --pool default/w-2 -- touch a.o; run --pool default/w-1 -- true
run . -- ls -m
#> README, a.o

## caches stay, and credentials go
run . -- sh -c 'cd; mkdir -p .cargo/registry .m2/repository .npm .ssh
  touch .cargo/registry/a .cargo/credentials.toml .m2/repository/b .m2/settings.xml .npm/c .npmrc .ssh/id .netrc'
run . -- sh -c 'cd; touch .cargo/mine .m2/mine && find . -type f ! -path "./.cache/remuda/*" | sort | xargs'
#> ./.cargo/mine ./.cargo/registry/a ./.m2/mine ./.m2/repository/b ./.npm/c

## another clone of the repository shares downloads, but not build products
echo '*.o' > .gitignore; cp -r . ../clone; git remote add origin git@git.example:web/shop.git
git -C ../clone remote add origin https://job:secret@git.example/web/shop
run . -- sh -c 'touch shop.o; mkdir -p ~/.cache; touch ~/.cache/download'
run ../clone -- sh -c 'ls -m; ls ~/.cache/d*; touch clone.o'; run . -- ls -m; run ../clone -- ls -m
#> README
#> {}/.cache/download
#> README, shop.o
#> README, clone.o

## a chosen key shares build products, whichever label holds it
echo '*.o' > .gitignore; cp -r . ../clone
run . --job-label job-key=ci -- touch a.o; run ../clone --job-label job-key=ci -- ls -m
#> README, a.o
remuda pool update default --set faults.job_key=repository > /dev/null
run . --job-label repository=shop -- touch b.o; run ../clone --job-label repository=shop -- ls -m
#> README, b.o
remuda pool update default --set faults.job_key=job-key > /dev/null

## with a chosen key, a new clone rebuilds once
printf 'all: a.o b.o\n%%.o: %%.c\n\t@echo $@; cp $< $@\n' > Makefile; echo '*.o' > .gitignore; touch a.c b.c
clone() { commit; rm -rf ../ci; git clone -q . ../ci; }
build() { echo "[$(run ../ci --job-label job-key=clones -- make -s)]"; }
{ clone; build; echo 1 > a.c; clone; build; build; } | xargs
#> [a.o b.o] [a.o b.o] []
echo 2 > ../ci/b.c; remuda acquire --wait 20s --job-label job-key=clones -- remuda exec ../ci -- make -s
#> b.o

## a job with a key and no project has its caches, and an empty directory
run --job-label job-key=nightly -- sh -c 'mkdir ~/.npm; touch ~/.npm/kept here'
run --job-label job-key=nightly -- sh -c 'ls; ls ~/.npm/*'
#> {}/.npm/kept

## --no-cache replaces them
echo '*.o' > .gitignore; run . -- touch a.o; run . --no-cache -- sh -c 'ls; touch b.o'
#> README
run . -- ls -m
#> README, b.o

## the next line of a script finds the worker clean, unless that takes over a second
remuda pool update default --set 'cleaning.hooks.post_clean.command=["sleep", "0.4"]' > /dev/null
began=${EPOCHREALTIME/./}; remuda run . -- true; took=$((${EPOCHREALTIME/./} - began))
[ $took -ge 1000000 ] || ! remuda worker list | grep Cleaning
#> [exit 0]
