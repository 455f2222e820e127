# Tests the paths at which jobs see their project and caches.
#: requires has_namespaces
#: env REMUDA_AGENT__GROUPS=
#: dev --workers 1

# Like CMake or a virtual environment, the job records its resolved paths and uses them the next time.
use_recorded_paths() {
  echo build > .gitignore
  remuda run . --wait-clean -- sh -c 'mkdir -p build ~/.cache; pwd -P > build/work; (cd ~/.cache; pwd -P) > build/cache
    echo kept > ~/.cache/file'
  for _ in 1 2; do remuda run . --wait-clean -- sh -c 'cat "$(cat build/work)/README" "$(cat build/cache)/file"'; done
}
print_stores() {
  echo 'echo $UV_LINK_MODE ${pnpm_config_store_dir#$HOME} ${npm_config_store_dir#$HOME}' > print
  remuda run . -- sh print; touch pnpm-lock.yaml; remuda run . -- sh print
}

## paths that a build has recorded
use_recorded_paths | xargs
#> x kept x kept

## uv and pnpm
print_stores
#> copy /.cache/pnpm/store
#> copy /.cache/pnpm/store /.cache/pnpm/store

# Jobs see host paths if the agent is not root, or if it gives them extra groups.
#: stop-dev
#: setup rm -rf dev
#: env REMUDA_AGENT__GROUPS=$(is_root && echo 64000)
#: dev --workers 1

## host paths that a build has recorded
use_recorded_paths | xargs
#> x kept x kept

## uv and pnpm with host paths
print_stores
#> copy /.cache/pnpm/store
#> copy /.cache/pnpm/store /.cache/pnpm/store

## the path is valid on the host only during the lease
# A container that one job leaves behind must not find another cache at its path.
cp -r . ../blog; remuda acquire --wait 20s --job-label job-key=shop > /dev/null 2>&1
path=$(remuda exec . -- pwd -P); cat $path/README
#> x
remuda return > /dev/null; remuda run ../blog --wait-clean -- test -e $path
#> [exit 1]
test ! -e $path
