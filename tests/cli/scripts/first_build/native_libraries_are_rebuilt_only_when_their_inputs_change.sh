# Tests which updates of the repository make the native libraries outdated.
#: use basics
#: use first_build

## changes that do not affect the libraries, and changes that do
is_current_after() { (restore_clone; "$@"; .ci/native there); }
enter_clone; quiet .ci/native
quiet is_current_after sed -i 's/^ *# .*/& More words./; s/^compile_.*() {/&\n  # A comment./' .ci/native
quiet is_current_after sed -i 's/^version = "4/&2/' Cargo.lock
quiet is_current_after export LC_ALL=C.UTF-8
quiet is_current_after export CXX='env c++'
#> [exit 0]
is_current_after sed -i 's/ -O1 / -O2 /' .ci/native
#> [exit 1]
is_current_after sed -i 's/units=8/units=9/' .ci/native
#> [exit 1]
is_current_after sed -i '/^name = "librocksdb-sys"/{n;s/"0/"9/}' Cargo.lock
#> [exit 1]
