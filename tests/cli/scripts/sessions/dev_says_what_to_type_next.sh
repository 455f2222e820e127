# Tests the commands that `remuda dev` suggests at a terminal, where it first copies the host's system if it is root.
#: timeout 600

## its lines, typed in another terminal
suggestions() { tr -d '\r' < ../seen | grep '^  '; }
printf 'test:\n\t@echo tested\n' > Makefile
start='exec remuda dev --data-dir ../dev --base-port 0 --replicas 1 --workers 2'
if has_fresh_roots &> /dev/null; then
  start="exec unshare --mount bash -c '. \"$HELPERS/common.sh\"; hide_unrelated_software; $start'"
fi
(when 'grep "remuda run --git [.]" ../seen'; eval "$(suggestions)" &> ../out; printf '\3') |
  raw "$start" > ../seen
grep -c 'Console: http://127.0.0.1:' ../seen
#> 1
cat ../out
#> hello
#> tested
