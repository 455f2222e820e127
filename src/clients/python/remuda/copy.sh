# Both sides of a copy to or from a worker; the command line runs this too. `$1` is the function that does its part.

# GNU tar moves 64 KiB at once: with its own 10 KiB it takes twice the processor time. Others do not know the variable.
export TAR_OPTIONS="-b128 $TAR_OPTIONS"
# That of macOS would add a file `._NAME` beside each one with attributes.
export COPYFILE_DISABLE=1

# Sends `$1`: a line with `file` or `folder`, and an archive.
send() {
  if [ -d "$1" ]; then
    echo folder && exec tar -cf - -C "$1" .
  elif [ -f "$1" ]; then
    # GNU tar takes a backslash in a name for the beginning of an escape.
    case $1 in *\\*) tar --version 2> /dev/null | grep -q GNU && set -- "$1" --no-unquote ;; esac
    echo file && exec tar -chf - ${2:+"$2"} -C "$(dirname "$1")" "./$(basename "$1")"
  fi
  echo "no file or folder $1" >&2
  exit 1
}

# Takes what comes for `$1`. `$2` is its name if `$1` is a folder that it comes into, `$3` an id.
receive() {
  set -e
  to=$1 name=$2 into=
  read -r kind
  if [ -d "$to" ]; then to=$to/$name into=yes; fi
  part=$(dirname "$to")/.remuda-$3
  trap remove EXIT
  trap 'exit 1' HUP INT TERM
  mkdir -m 700 "$part"
  tar -xpof - -C "$part"
  cat > /dev/null
  place
}

# Unpacks an archive into `$part`.
unpack() {
  exec tar -xpof - -C "$part"
}

# Fails if `place` would write through a symlink that the user did not name: an earlier copy may have planted it.
# `$into` is not empty if the user named the directory that contains `$to`.
refuse_links() {
  check='for each; do
    if [ -L "$to${each#"$part"}" ]; then
      printf "%s is a link to %s; copy to that path directly to write there\n" "$to${each#"$part"}" "$(readlink "$to${each#"$part"}")" >&2
      exit 1
    fi
  done'
  if [ -n "$into" ] && [ "$name" != . ]; then
    to=$to part=$part sh -c "$check" sh "$part"
  fi
  if [ "$kind" != file ] && [ -d "$to" ]; then
    to=$to part=$part find "$part/." ! -name . ! -type l -exec sh -c "$check" sh {} +
  fi
}

# Moves what was unpacked in `$part` to `$to`. A folder that is there already keeps what else is in it.
place() {
  set -e
  refuse_links
  if [ "$kind" = file ]; then
    if [ -d "$to" ]; then
      echo "$to is a directory" >&2
      exit 1
    elif [ -L "$to" ] || { [ -e "$to" ] && [ ! -f "$to" ]; }; then
      # Written through, as by `cp`: the copy would take the place of the link or device, that of `/dev/null`, too.
      cat "$part/$name" > "$to"
    else
      mv -f "$part/$name" "$to"
    fi
  elif [ -d "$to" ]; then
    for each in "$part"/* "$part"/.[!.]* "$part"/..?*; do
      if [ -e "$each" ] || [ -L "$each" ]; then cp -RPpf "$each" "$to"; fi
    done
  else
    mv "$part" "$to"
  fi
}

# Removes `$part`, also where folders in it cannot be written.
remove() {
  chmod -R u+rwX "$part" 2> /dev/null || true
  rm -rf "$part"
}

"$@"
