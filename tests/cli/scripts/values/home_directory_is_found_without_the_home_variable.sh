# Tests that commands find their lease directory in systemd units and timers, which run without HOME.
#: use basics

## a missing lease
exits 3 'holds no lease' env -u HOME remuda --endpoints 127.0.0.1:$FIRST_PORT renew nosuch/w-1
#> [exit 0]
