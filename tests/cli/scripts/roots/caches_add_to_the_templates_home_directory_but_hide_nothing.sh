# Tests that a cache keeps the files that a job added, but none of its changes to the template's files.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

## each kind of change, with its own job key
prepare='cd; mkdir -p .cargo/bin .cache/browser/lib; echo tool > .cargo/bin/cargo; echo new > .cache/browser/bin'
set_root "root.prepare=['sh', '-c', '$prepare']"
printf '%s\n' added new tool root:755 root:644 .cache/{added,browser{,/bin,/lib}} > expected
check() {
  job "cd; $2; echo added > .cache/added" --job-label job-key=$1
  job 'cd; cat .cache/added .cache/browser/bin .cargo/bin/cargo; stat -c %U:%a .cache/browser .cache/browser/bin
    find .cache .npm/a -mindepth 1 2> /dev/null | sort' --job-label job-key=$1 > $1
  diff -u expected $1
}
check emptied 'rm -rf .cache/*'
check recreated 'rm -rf .cache; mkdir .cache'
check overwritten 'echo old > .cache/browser/bin'
check closed 'chmod 0 .cache/browser/bin; chmod 700 .cache/browser; chown joe .cache/browser'
check renamed 'mv .cache/browser .cache/other'
check moved-in 'mkdir -p .npm/a; mv .cargo/bin .npm/a'
check now-a-link 'rm -r .cache/browser; ln -s /tmp .cache/browser'
check now-a-directory 'rm .cache/browser/bin; mkdir .cache/browser/bin'
#> [exit 0]
