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

## a job that produced none of its files
quiet remuda run . -d --fetch r -- sh -c 'echo why; exit 7'; when '(($(unread)))'
exits 0 'no such file' remuda fetch; unread; remuda logs; unread
#> 1
#> why
#> 0
quiet remuda run . -d --fetch r -- touch r; when '(($(unread)))'; remuda logs; unread
#> 1
