# Tests lease files whose epoch a JSON tool has rounded or turned into a string.
#: dev --workers 1
#: use basics
umask 077
acquire() { remuda acquire --job build --wait 20s --lease-file -; }
round() { jq '.epoch += 0'; }

## a rounded epoch
acquire | round > lease.json; quiet remuda exec --lease-file lease.json -- true; quiet remuda renew --lease-file lease.json
quiet remuda return --lease-file lease.json --epoch "$(jq .epoch lease.json)"
#> [exit 0]

## an epoch as a string
acquire | sed -E 's/("epoch": )([0-9]+)/\1"\2"/' | quiet remuda return --lease-file -
#> [exit 0]

## the file of an earlier lease does not end the next one
acquire | round > old.json; quiet remuda return --lease-file - < old.json; acquire > new.json
remuda return --lease-file old.json &> /dev/null; remuda exec --lease-file new.json -- echo still held
#> still held
