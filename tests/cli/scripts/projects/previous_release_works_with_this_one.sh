# Tests projects, results and `--no-cache` with the client or the cluster of the previous release.
#: use basics
#: use previous_release
#: requires previous_release
OLD=$(previous_release)

printf 'p.c: p.y\n\t@cp p.y p.c\n' > Makefile; echo old | tee p.y > p.c; touch -d '99 seconds ago' p.*
BUILD=(run . -- sh -c 'make -s; cat p.c')

## an old cluster keeps the order of a committed edit, also after a job has changed a file
PATH=$OLD:$PATH dev; echo new > p.y; git add p.y; git commit -qm new
for _ in 1 2; do remuda "${BUILD[@]}"; done; remuda run . --fetch p.c -- make -s; cat p.c
#> new
#> new
#> new

## an old client reuses the build products of a new one, and obeys its reset
dev; echo '*.o' > .gitignore; commit; echo new > p.y; for _ in 1 2; do $OLD/remuda "${BUILD[@]}"; done
$OLD/remuda run . --fetch old.o -- touch old.o; remuda run . -- touch new.o; $OLD/remuda run . -- sh -c 'ls *.o'; ls ./*.o
#> new
#> new
#> remuda: the job starts in an empty directory, because the files of earlier jobs are not known to be valid
#> new.o
#> ./old.o
remuda run . --no-cache -- true; $OLD/remuda run . -- ls -m
#> Makefile, README, p.c, p.y

## each client fetches the results of the other's detached job
dev; quiet $OLD/remuda run . -d --job first --fetch first -- touch first; remuda fetch first
quiet remuda run . -d --fetch second -- touch second; $OLD/remuda fetch
#> first
#> second
