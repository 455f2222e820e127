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
#> README, __pycache__

## also if it was deleted during an earlier lease
echo __pycache__/ > .gitignore; mkdir legacy; touch legacy/__init__.py
remuda acquire --wait 20s --job-label job-key=shop -- sh -c 'remuda exec . -- mkdir legacy/__pycache__; rm -r legacy
  remuda exec . -- true; remuda exec . -- true'
remuda run --job-label job-key=shop . -- ls
#> warning: on the worker: legacy: is no longer in the project{}
#> README

## without git, everything is sent and .gitignore still protects build products
rm -rf .git; echo '*.o' > .gitignore; touch local.o
remuda run . -- sh -c 'touch built.o stray; mkdir venv; echo "*" > venv/.gitignore'; remuda run . -- ls -m
#> README, built.o, local.o, venv
