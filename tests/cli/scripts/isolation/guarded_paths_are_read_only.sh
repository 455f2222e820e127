# Tests that no job can change a guarded path, and that a worker stays out of service if that cannot be ensured.
#: requires is_root && type setpriv pasta jq && unshare -mn true
#: use basics
#: use isolation
#: unshare

# tools PATH...: creates a world-writable directory with a file and a link to it, and guards the paths.
tools() {
  isolated_host; mkdir -m 777 /mnt/tools; echo 1.2 > /mnt/tools/version; chmod 666 /mnt/tools/version; ln -s tools /mnt/link
  configure "cleaning.baseline.guarded=[$(printf '"%s",' "$@")]"
}

## a job that may change the host changes everything else
tools /mnt/link; agent root 'containment = "namespaces"'
job 'echo 1.3 > /mnt/tools/version; rm /mnt/link; mv /mnt/tools /mnt/gone; touch /mnt/other'; cat /mnt/link/version; ls /mnt/other
#> {}Read-only file system
#> {}Device or resource busy
#> {}Device or resource busy
#> 1.2
#> /mnt/other

## a guard prevails over a shared path, but not over the pool's directories
tools /mnt/tools; mkdir -m 777 /mnt/tools/cache; configure 'cleaning.folders=["/mnt/tools/{worker}"]'
agent user 'shared_paths = ["/mnt/tools/cache"]'
job 'touch /mnt/tools/cache/x; touch /mnt/tools/w-1/x'
#> {}Read-only file system

## an entered job is guarded too
tools /mnt/tools/version; agent root; remuda acquire --wait 30s --job own &> /dev/null
remuda enter w-1 --job own -- sh -c 'echo 1.3 > /mnt/tools/version; touch /mnt/tools/other'; quiet remuda return w-1 --job own
#> {}Read-only file system

## the host's own changes stop no worker
tools /mnt/tools; agent root; quiet remuda acquire --wait 30s; remuda exec -- true
echo 1.3 > /mnt/tools/version; quiet remuda return; job 'cat /mnt/tools/version'
#> 1.3

## a missing path keeps the worker out of service until it is corrected
tools /mnt/tools; agent root; when_workers available 1; mv /mnt/tools /mnt/moved; why_out
#> remuda-isolation: create this path, or correct cleaning.baseline.guarded: /mnt/tools
configure 'cleaning.baseline.guarded=["/mnt/moved"]'; when_workers available 1
#> [exit 0]

## an agent without namespaces suggests a probe
tools /mnt/tools; agent root 'containment = "off"'; why_out
#> remuda-isolation: this agent cannot make guarded paths read-only{}with a probe such as exec.command = ["sha256sum",{}

## so does one whose jobs are started by somebody else
tools /mnt/tools; agent root 'commands = false'; why_out
#> remuda-isolation: this agent cannot make guarded paths read-only{}
