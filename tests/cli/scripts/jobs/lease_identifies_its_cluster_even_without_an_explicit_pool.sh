# Tests that a lease identifies its cluster, so that later commands need not renew it first to find out.
#: dev

## the secrets of two leases begin alike
remuda acquire --lease-file a &> /dev/null; remuda acquire --pool default --lease-file b &> /dev/null
grep -hoE '"secret": ".{16}' a b | uniq | wc -l
#> 1
