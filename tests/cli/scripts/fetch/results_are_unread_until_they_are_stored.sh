# Tests that a failed download does not let a host discard a detached job.
#: dev --workers 1
#: use basics
unread() { find ~/dev -name unread 2> /dev/null | wc -l; }

## a fetch that cannot write
quiet remuda run . -d --fetch report -- sh -c 'echo passed > report'; when '(($(unread)))'
mkdir report; exits 1 'not a regular file' remuda fetch; unread
#> 1
rmdir report; remuda fetch; unread
#> report
#> 0

## output that cannot be written
quiet remuda run -d -- echo passed; when '(($(unread)))'
remuda logs &> /dev/full; unread
#> 1
remuda logs; unread
#> passed
#> 0
