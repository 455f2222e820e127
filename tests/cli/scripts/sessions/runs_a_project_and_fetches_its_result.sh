# Tests what a user sees when running a project's tests on a worker.
#: dev --workers 1
create_project() {
  printf 'test: cart.o\n\t@echo 40 passed | tee report.xml; grep -q fixed cart.c\n' > Makefile
  printf 'cart.o: cart.c\n\tcp cart.c $@\n' >> Makefile; touch cart.c; printf '*.o\nreport.xml\n' > .gitignore
}

## at a terminal
create_project; set -o pipefail; typed 'remuda run . -- make test'
#> default/w-1: make-{}, 4 files sent ({} B, {} s), without .git (see --git)
#> cp cart.c cart.o
#> 40 passed
#> make: *** {} Error 1
#> [exit 2]
echo fixed > cart.c; typed 'remuda run . --fetch report.xml -- make test'
#> default/w-1: make-{}, 1 of 4 files changed, without .git (see --git)
#> cp cart.c cart.o
#> 40 passed
#> default/w-1: report.xml fetched
cat report.xml
#> 40 passed

## in a pipe
create_project; remuda run . -- make test
#> cp cart.c cart.o
#> 40 passed
#> make: *** {} Error 1
#> [exit 2]
echo fixed > cart.c; remuda run . --fetch report.xml -- make test
#> cp cart.c cart.o
#> 40 passed
cat report.xml
#> 40 passed

## a worker for a while
create_project; echo fixed > cart.c; typed 'remuda acquire; remuda exec . -- make -s test; remuda cp :cart.o .; remuda return'
#> default/w-1 is yours {}
#> {}default/w-1: {}4 files sent ({}), without .git (see --git)
#> 40 passed
#> default/w-1 is clean again ({} s).
cat cart.o
#> fixed

## a shell without a lease
(when 'remuda jobs | grep running'; echo 'ls; exit 3') | typed 'remuda shell .; echo status $?' |
  tail -n 3 | grep -o 'README\|status.*'
#> README
#> status 3
when '! remuda jobs | grep running'

## a script
remuda acquire -- sh -c 'remuda exec . -- cat README; exit 4'
#> x
#> [exit 4]
