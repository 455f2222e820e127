# Functions for the tests of `remuda exec` and `remuda shell`. They need basics.sh.

# Holds a worker until the case ends.
acquire() {
  export REMUDA_LEASE=$PWD/lease.json
  quiet remuda acquire --pool default --job build --wait 30s
  trap 'quiet remuda return' EXIT
}

# when_gone PATTERN: waits until no command line on the worker matches. The pattern must not match itself.
when_gone() { when "remuda exec -n -- sh -c '! cat /proc/[0-9]*/cmdline | grep -a $1'"; }

# type_after PATTERN [KEYS]: waits until the terminal's output in the file `seen` matches, and then types the keys.
type_after() { when "grep '$1' seen" && printf %b "${2-}"; }
