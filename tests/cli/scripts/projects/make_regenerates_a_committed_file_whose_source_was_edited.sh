# Tests that edited files keep the order of their modification times on the worker.
#: dev --workers 1

printf 'p.c: p.y\n\t@cp p.y p.c\np.y: p.in\n\t@cp p.in p.y\n' > Makefile
echo old | tee p.in p.y > p.c; touch -d '99 seconds ago' p.*
edit() { echo $2 > $1; touch -d "$3 seconds ago" $1; }
build() { remuda run . -- sh -c 'make -s; cat p.c'; }

## on a cold worker, and after the job has regenerated it
commit; edit p.y new 5; for _ in 1 2 3; do build; done | xargs
#> new new new

## the generated file was edited last
commit; edit p.y new 9; edit p.c by-hand 5; build
#> by-hand

## a chain of edits
commit; edit p.c a 9; edit p.y b 7; edit p.in new 5; build
#> new

## a staged edit
commit; edit p.y new 5; git add p.y; build
#> new

## no git
rm -rf .git; edit p.y new 5; build
#> new

## a committed edit
edit p.y new 5; commit; build
#> new

## a committed edit, with a chosen job key
edit p.y new 5; commit; remuda run . --job-label job-key=shop -- sh -c 'make -s; cat p.c'
#> new

## in a submodule
commit; git clone -q . ../lib; git -c protocol.file.allow=always submodule add -q $PWD/../lib lib; commit
touch -d '99 seconds ago' lib/p.*; edit lib/p.y new 5; remuda run . -- sh -c 'make -sC lib; cat lib/p.c'
#> new
