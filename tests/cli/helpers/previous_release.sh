# find_release COMMIT: prints the directory with the executables of a release. Fails if it is missing.
find_release() { XDG_CACHE_HOME=${TOOLS%/remuda/tools} "$REPOSITORY/.ci/releases" find "$1"; }

# Finds the last release before `--git` and `--image`.
previous_release() { find_release 382ab7a2; }
