# Tests a job that runs as the host's root user, with copies in place of the host's user and package databases.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## changes by a job, and by the host between jobs
for file in /etc/passwd /var/lib/dpkg/status; do cp $file ~; mount --bind ~/${file##*/} $file || exit; done
add='printf "Package: $name\nStatus: install ok installed\nVersion: 1\n\n" >> /var/lib/dpkg/status
  echo $name:x:4711:4711::/: >> /etc/passwd'
changes() { remuda returns get $(fact 'last return') | grep -o 'packages-changed.*'; }
REMUDA_AGENT__CONTAINMENT=namespaces dev; job "name=by-job; $add"; changes
#> packages-changed=1 [by-job 1]; users-changed=1 [by-job]
fact state
#> Available
sh -c "name=by-host; $add"; job true; changes
#> [exit 1]
script -qec 'remuda worker get w-1' /dev/null | grep -o 'are root of the host'
#> are root of the host
