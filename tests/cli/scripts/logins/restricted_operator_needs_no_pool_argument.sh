# Tests that commands for all pools work on the pools of an account that is restricted to some.
#: dev --workers 1

## list, watch and cordon
remuda pool create hidden >/dev/null 2>&1
remuda account create ops --role operator --pools default --out ops.token >/dev/null 2>&1
export REMUDA_TOKEN_FILE=$PWD/ops.token
remuda worker cordon w-1 >/dev/null
remuda worker list | grep -c w-1
#> 1
remuda events --since 1 >output 2>&1
grep -q w-1 output && ! grep hidden output && echo filtered
#> filtered
