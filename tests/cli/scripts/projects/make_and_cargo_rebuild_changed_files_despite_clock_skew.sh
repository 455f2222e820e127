# Tests a caller whose clock and file times are off by $skew seconds. Each pair of brackets lists what one job built.
#: env LIBRARY=$(ls /usr/lib{,64,/*}/faketime/libfaketimeMT.so.1 2> /dev/null | head -n 1)
#: requires test -f "$LIBRARY" # libfaketime
#: dev --workers 1

edit() { echo "$2" >> $1; touch -d "$skew seconds" $1; }
skewed() { LD_PRELOAD=$LIBRARY FAKETIME=$skew FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 remuda "$@"; }

with_make() {
  printf 'all: a.o b.o\n%%.o: %%.c\n\t@echo $@; cp $< $@\n' > Makefile; echo '*.o' > .gitignore
  build() { echo "[$(skewed run . -- make -s)]"; }
  edit a.c; edit b.c; build; build; edit b.c; build; commit; edit a.c; build
  # A changed file that is older than the others makes them look new too, since they may be its sources.
  git checkout -q a.c; touch -d 2001-01-01 a.c; build; touch b.c; build; build
}

# The Rust toolchain may be in a home directory that other users cannot read. Jobs that can read it get no caches, so
# these builds share a lease.
with_cargo() {
  printf '[workspace]\nresolver = "2"\nmembers = ["a", "b"]\n' > Cargo.toml; echo target > .gitignore
  for name in a b; do
    mkdir -p $name/src; edit $name/src/lib.rs
    printf '[package]\nname = "%s"\nversion = "1.0.0"\nedition = "2021"\n' $name > $name/Cargo.toml
  done

  path=$(cd "$REPOSITORY"; env -u HOME rustc --print sysroot)/bin:/usr/bin:/bin
  build() {
    echo "[$(skewed exec . -e PATH="$path" -- cargo build --offline |& awk '!/Finished|Locking/ { print $2 }' | sort)]"
  }
  remuda acquire > /dev/null 2>&1; build; build; edit b/src/lib.rs 'pub fn b() {}'; build; build
  remuda return > /dev/null
}

## make, an hour ahead
skew=+3600; with_make | xargs
#> [a.o b.o] [] [b.o] [a.o] [a.o b.o] [b.o] []

## make, an hour behind
skew=-3600; with_make | xargs
#> [a.o b.o] [] [b.o] [a.o] [a.o b.o] [b.o] []

#: stop-dev
#: setup rm -rf dev
#: env REMUDA_AGENT__CONTAINMENT=namespaces
#: dev --workers 1

## Cargo, an hour ahead
skew=+3600; with_cargo | xargs
#> [a b] [] [b] []

## Cargo, an hour behind
skew=-3600; with_cargo | xargs
#> [a b] [] [b] []
