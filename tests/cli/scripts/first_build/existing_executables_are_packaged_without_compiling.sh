# Tests `make package EXECUTABLES=DIR`, with stubs for the executables and a fake `cargo` that only lists one dependency.
#: requires command -v dpkg-shlibdeps
#: use basics
export CARGO_HOME=$PWD/cargo
mkdir -p executables cargo/registry/src/index/crate-1
echo 'A license.' > cargo/registry/src/index/crate-1/LICENSE
printf '%s\n' '#!/bin/sh' '[ "$1" = tree ] && echo crate v1' > ~/bin/cargo
chmod +x ~/bin/cargo

cat > stub.c << 'END'
#include <stdio.h>
#include <unistd.h>
// Writes a page for `remuda generate man DIRECTORY`.
int main(int count, char **arguments) { return count == 4 && (chdir(arguments[3]) || !fopen("remuda.1", "w")); }
END
cc stub.c -o executables/remuda && cp executables/remuda{,-supervisor}

package() {
  make -C "$REPOSITORY" package EXECUTABLES="$PWD/executables" TARGET="$PWD" > log 2>&1 || cat log
  sed -n '/^note/p' log
  tar -xzf package/*.tar.gz && dpkg-deb --extract package/*.deb . && echo bin/* usr/bin/*
}

## the demo is in the archive, but not in the Debian package
cp executables/remuda{,-demo}
package
#> bin/remuda bin/remuda-demo bin/remuda-supervisor usr/bin/remuda usr/bin/remuda-supervisor

## a missing demo is reported
package
#> note: the archive leaves out the demo, because {}/executables has no remuda-demo
#> bin/remuda bin/remuda-supervisor usr/bin/remuda usr/bin/remuda-supervisor

## the licenses of the prebuilt RocksDB are included unless the executable loads the system's C++ library
quiet package; grep -c 'in the prebuilt RocksDB' share/doc/remuda/copyright
#> 4
cc stub.c -o executables/remuda -Wl,--no-as-needed -lstdc++
quiet package; grep 'in the prebuilt RocksDB' share/doc/remuda/copyright
#> [exit 1]
