# Tests that neither side's `make` takes an outdated or partial result for a current one.
#: dev --workers 1
#: use basics

printf 'dist: in\n\t@mkdir -p dist; cp in dist/app.whl; cp in dist/app.txt; touch dist\nout: in\n\t@cp in out\n' > Makefile
printf 'dist\nout\n' > .gitignore; echo old > in
SLOW='trap "exit 2" INT TERM; echo half > out; echo up; while sleep 0.1; do :; done'

## a directory on the worker from which a result was deleted
for text in old newer newer; do
  [ "$(< in)" = $text ] || echo $text > in
  rm -rf dist; remuda run . --fetch 'dist/*.whl' -- make -s; cat dist/app.whl
done | xargs
#> old newer newer

## a local directory that has received only some of its files
make -s; echo newer > in; touch -d '1 hour ago' dist; quiet remuda run . --fetch 'dist/*.whl' -- make -s; make -s; cat dist/*
#> newer
#> newer

## the partial result of a job that has timed out or was stopped
remuda run . --timeout 1s --fetch out -- sh -c "$SLOW" &> /dev/null; cat out; make -s out; cat out; rm out
#> half
#> old
job=$(remuda run . -d --no-cache --fetch out -- sh -c "$SLOW"); when "remuda logs $job | grep up"; quiet remuda stop $job
quiet remuda fetch $job; cat out; make -s out; cat out
#> half
#> old

## a Ctrl-C that the command handles in a terminal
echo "$SLOW" > slow; (when 'grep up ../seen'; printf '\3'; when '! remuda jobs | grep running') |
  raw 'remuda run -t . --fetch out -- sh slow' > ../seen
cat out; make -s out; cat out; remuda run . -- sh -c 'make -s out; cat out'
#> half
#> old
#> remuda: the job starts in an empty directory, because the files of earlier jobs are not known to be valid
#> old
