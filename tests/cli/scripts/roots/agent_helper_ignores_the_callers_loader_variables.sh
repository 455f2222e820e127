# Tests that the caller's `LD_*` variables do not affect the privileged helper that passes on non-UTF-8 arguments.
#: requires has_fresh_roots
#: use roots
#: timeout 240

## without and with a root
dev; mkdir -m 700 ~/closed
for from in '' ~/system; do
  set_root root.from=$from
  remuda run -e LD_DEBUG=libs -e LD_DEBUG_OUTPUT=$HOME/closed/log -e A=b -- sh -c 'echo $A' $'\xff' 2>&1 | tail -n 1
done
#> b
#> b
ls ~/closed
