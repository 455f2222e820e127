# Tests the warnings and notes about a project's files.
#: dev --workers 1

## links that leave the project
touch ../shared; mkdir d; ln -s ../../shared d/out; ln -s ../README d/in; remuda run . -- true
#> warning: d/out: links to ../../shared, which is absolute or outside the project{}
rm d/out; ln -s $PWD/README absolute; remuda run . -- true
#> warning: absolute: links to /{}
#> remuda: the job starts in an empty directory, because d/out was removed

## a formatter's changes, unless they are fetched
touch a b; typed 'remuda run . --fetch b -- sh -c "echo 1 | tee b > README; rm a; touch new"' | tail -n +2
#> default/w-1: README, a changed only on the worker; --fetch copies files back
#> default/w-1: b fetched

## a job fails with the files of an earlier one
echo config.h > .gitignore
typed 'remuda run . -- sh -c "touch config.h; false"; remuda run . -- true; remuda run . -- false
  remuda run . --no-cache -- false' | grep -v 'without .git'
#> default/w-1: the job reused config.h from an earlier job; --no-cache starts afresh
