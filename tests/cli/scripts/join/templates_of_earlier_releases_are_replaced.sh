# Tests joining on a machine whose settings template was installed by an earlier release. If this fails for a new
# release, add the checksums of both its templates to RELEASED_TEMPLATES.
#: use basics
#: use join
#: only-if git -C "$REPOSITORY" cat-file -e 00c7b759

## every release with a package
quiet remuda cluster init prod 127.0.0.1:$FIRST_PORT; mkdir node
commits=$(awk '!/^#/ && $2 != "0.1.0" { print $1 }' "$REPOSITORY/tests/releases")
for commit in $commits; do
  git -C "$REPOSITORY" show "$commit:packaging/etc/server.toml" > node/server.toml; joins ./*.bundle
done
grep -c '^cluster' node/server.toml
#> 1
