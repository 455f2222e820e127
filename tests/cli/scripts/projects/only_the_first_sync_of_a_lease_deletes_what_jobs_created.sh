# Tests what happens to files that exist only on the worker.
#: dev --workers 1

## a build directory that is not ignored, and directories that the caller deletes
mkdir -p a/deep b; touch a/deep/f b/f; commit
remuda acquire -- sh -c 'remuda exec . -- sh -c "mkdir build; touch build/cache b/made; echo job > README"
  remuda cp README :copied; rm -r a b; remuda exec . -- sh -c "find * | sort | xargs; cat README"'
#> warning: on the worker: b: is no longer in the project, but stays because a job left files in it
#> README b b/made build build/cache copied
#> x

## the next lease names what it deletes
remuda run . -- mkdir -p build/deep; typed 'remuda run . -- ls'
#> default/w-1: {}; deleted build/ (not ignored)
#> README

## a deleted package goes with its ignored files
echo __pycache__/ > .gitignore; mkdir legacy; touch legacy/__init__.py; remuda run . -- mkdir {.,legacy}/__pycache__
rm -r legacy; remuda run . -- ls -m
#> remuda: the job starts in an empty directory, because legacy/__init__.py was removed
#> README

## also if it was deleted during an earlier lease
echo __pycache__/ > .gitignore; mkdir legacy; touch legacy/__init__.py
remuda acquire --wait 20s --job-label job-key=shop -- sh -c 'remuda exec . -- mkdir legacy/__pycache__; rm -r legacy
  remuda exec . -- true; remuda exec . -- true'
remuda run --job-label job-key=shop . -- ls
#> warning: on the worker: legacy: is no longer in the project{}
#> remuda: the job starts in an empty directory, because the files of earlier jobs are not known to be valid
#> README

## without git, .gitignore still applies
rm -rf .git; echo '*.o' > .gitignore; touch local.o
remuda run . -- sh -c 'touch built.o; mkdir venv; echo "*" > venv/.gitignore'; remuda run . -- ls -m
#> README, built.o, venv

## the first upload keeps the ignored files that the lease itself has received
echo .env > .gitignore; touch .env; remuda acquire --wait 20s -- sh -c 'remuda cp .env :; remuda exec . -- ls -Am'
#> .env, .gitignore, README

## a job that was told to stop leaves nothing, even if it exits with 0
echo '*.o' > .gitignore; job='trap "exit 0" TERM; touch half.o; echo up; sleep 600 & wait'
name=$(remuda run . -d -- sh -c "$job"); when "remuda logs $name | grep up"; remuda stop $name > /dev/null; remuda run . -- ls
#> remuda: the job starts in an empty directory, because the last job in its directory did not end by itself
#> README
remuda run -n . -- sh -c "$job" > ../out & when 'grep up ../out'; kill $!; wait $!; remuda run . -- ls
#> remuda: the job starts in an empty directory, because the last job in its directory did not end by itself
#> README
remuda run . -- sh -c 'touch whole.o; false'; remuda run . -- ls -m
#> README, whole.o

## products go with a list of their dependencies that is not ignored
printf 'a.o:\n\t@cp a.h a.o; echo "a.o: a.h" > a.d\n-include a.d\n' > Makefile; echo '*.o' > .gitignore
for text in old newer; do echo $text > a.h; remuda run . -- sh -c 'make -s; cat a.o'; done
#> old
#> remuda: the job starts in an empty directory, because the previous job left a.d, which is not ignored
#> newer

## a stamp does not keep a deleted result from being written again
printf 'tested: README\n\t@cp README report; touch $@\n' > Makefile; printf 'tested\nreport\n' > .gitignore
remuda run . -- make -s; remuda run . --fetch report -- make -s; cat report
#> x
