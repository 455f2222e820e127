# Tests projects between this build and a release that does not know `--git`.
#: use project_git
#: use previous_release
#: requires previous_release
#: setup mv bin/remuda bin/current && ln -s "$(previous_release)/remuda" bin
#: dev --workers 1
#: setup mv bin/current bin/remuda

git branch -M main

## an earlier agent
git tag -am 1 v1; grow 1; job 'git status -s; git describe --dirty; git fsck'
#> remuda: the agent of default/w-1 runs an earlier release{}
#> v1-1-g{}
remuda run -t -- test -t 1

## what a job leaves in .git
plant_hooks_and_list_them
#> remuda: the agent of default/w-1 runs an earlier release{}
#> remuda: the agent of default/w-1 runs an earlier release{}
#> * main
#> x

#: stop-dev

## an earlier client
dev; for text in 1 2; do echo $text > f; "$(previous_release)/remuda" run . -- cat f; done
#> 1
#> 2
