# Tests a `root.fetch` that fails halfway.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

# fetching SCRIPT: starts a cluster whose fetch begins with the script, and fails before its last file during an outage.
fetching() {
  rm -rf ~/source ~/outage; dev --root ~/system
  echo "$1; cp -a $HOME/system/. $HOME/source; [ ! -e $HOME/outage ] || exit 1; echo whole > $HOME/source/last" > ~/fetch
  set_root root.from=$HOME/source "root.fetch=['sh', '$HOME/fetch']" cleaning.attempts=1; touch ~/outage
}
retry() { set_root root.timeout=$((++attempts))m "$@"; failed_builds; fact state | grep Maintenance || job 'cat /last'; }

## the source is missing, and the command skips one that exists
fetching "[ ! -e $HOME/source ] || exit 0"; rm -r ~/source; retry; retry
#> root.fetch has failed{}
#> whole
#> root.fetch has failed{}
#> whole
rm ~/outage; retry; cat ~/source/last
#> whole
#> whole

## a new command damages an existing source, which is neither used nor deleted
fetching "rm -f $HOME/source/last"; retry "root.fetch=['sh', '$HOME/fetch', 'new']"; retry 'root.fetch=[]'
#> root.fetch has failed{}
#> Maintenance
#> root.from: {} may be incomplete{}
#> Maintenance
ls ~/source/etc/passwd; rm ~/outage; retry "root.fetch=['sh', '$HOME/fetch']"
#> {}/passwd
#> whole

## files that the command has mounted are not deleted
mkdir ~/share; touch ~/share/precious
fetching "mkdir -p $HOME/source/mnt; [ ! -e $HOME/outage ] || mount --bind $HOME/share $HOME/source/mnt"
rm -r ~/source; retry; ls ~/source/mnt
#> root.fetch has failed{}
#> whole
#> precious

## a rollback does not use what the abandoned command has fetched
fetching true; rm ~/outage
set_root "root.fetch=['sh', '-c', 'echo abandoned > $HOME/source/last']" "root.prepare=['false']"; cat ~/source/last
retry "root.fetch=['sh', '$HOME/fetch']" 'root.prepare=[]'; cat ~/source/last
#> abandoned
#> whole
#> whole
