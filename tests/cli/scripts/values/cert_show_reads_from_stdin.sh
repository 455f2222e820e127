# Tests `remuda cert show -`.
#: use basics

## a certificate, and other text
quiet remuda cert ca; remuda cert show - < <(cat certs/ca.pem)
#> {...}
#> standard input{}ok{}
echo none | exits 2 'standard input: ' remuda cert show -
