# Prints the directory with the executables of the last release before `--git` and `--image`. Fails if it is missing.
previous_release() { XDG_CACHE_HOME=${TOOLS%/remuda/tools} "$REPOSITORY/.ci/releases" find 382ab7a2; }
