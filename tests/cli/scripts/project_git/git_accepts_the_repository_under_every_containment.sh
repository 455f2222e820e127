# Tests that the repository belongs to the job's user, whoever that is.
#: use project_git

git branch -M main

## namespaces
REMUDA_AGENT__CONTAINMENT=namespaces dev; compare_everyday_repository
#> same
#> same

## no containment
REMUDA_AGENT__CONTAINMENT=off dev; compare_everyday_repository
#> same
#> same

#: requires has_fresh_roots
#: use roots
#: timeout 240

## a fresh root without git
dev --root ~/system; remuda run --git --wait 20s . -- sh -c 'cat .git/HEAD; stat -c %U . .git'
#> ref: refs/heads/main
#> root
#> root
