# Tests the sources of templates, and changes to them while jobs run.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

## each kind, with links to paths of the host that made it
system ~/other; ln -s /run/systemd/resolve/stub-resolv.conf ~/other/etc/resolv.conf
ln -s ~/data/docker ~/other/var/lib/docker; ln -s ~/precious ~/other/etc/hosts; echo precious > ~/precious
echo directory > ~/other/etc/kind
set_root root.from=$HOME/other; job 'cat /etc/kind; touch /var/lib/docker/x; test -s /etc/resolv.conf'
#> directory
echo archive > kind; mv kind ~/other/etc; tar -C ~/other -czf ~/root.tgz .
set_root root.from=$HOME/root.tgz; job 'cat /etc/kind'
#> archive
echo image > kind; mv kind ~/other/etc; mksquashfs ~/other ~/root.img -quiet -no-progress
set_root root.from=$HOME/root.img; job 'cat /etc/kind'
#> image
cat ~/precious; test ! -e ~/data
#> precious

## one that is replaced, for jobs after the next return
cp ~/root.tgz ~/ci.tar; set_root root.from=$HOME/ci.tar; tar -C ~/other -cf ~/new.tar .; mv ~/new.tar ~/ci.tar
job 'cat /etc/kind'
#> archive
when "job 'grep image /etc/kind'"

## overwriting a file of the source does not affect a running job
echo first > ~/other/etc/kind; set_root root.from=$HOME/other; when "job 'grep first /etc/kind'"
remuda run -d --wait 20s --job reads -- sh -c 'until [ -e go ]; do sleep 0.05; done; cat /etc/kind'
#> reads
echo second > ~/other/etc/kind; remuda exec reads -- touch go > /dev/null 2>&1; remuda logs -f reads 2> /dev/null
#> first

## fetch runs once for its settings
fetch() {
  set_root root.from=$HOME/images/ci.tar "root.fetch=['sh', '-c', 'echo >> $HOME/fetched; cp $1 \$REMUDA_ROOT_FROM']"
}
fetch ~/root.tgz; job 'cat /etc/kind'
#> archive
job true; fetch ~/ci.tar; job 'cat /etc/kind'
#> image
wc -l < ~/fetched
#> 2
set_root root.from=$HOME/system 'root.fetch=[]'

## a program of the host names the dynamic loader that the root lacks, also with an argument that is not UTF-8
cp /bin/true tool; remuda run . --wait 20s -- ./tool
#> remuda: {}NOT_FOUND: ./tool needs the dynamic loader /lib{}, which does not exist on the worker
#> [exit 127]
remuda run . --wait 20s -- ./tool $'\xe9' 2>&1 | grep -c 'needs the dynamic loader'
#> 1

## an invalid source is explained, and jobs wait
mkdir ~/saved; touch ~/saved/manifest.json; tar -C ~/saved -cf ~/saved.tar .; echo text > ~/text
for from in saved.tar saved/.. text missing; do
  set_root root.from=$(realpath -m ~/$from) cleaning.attempts=1; failed_builds | cut -c 1-200
done
#> root.from: {}saved.tar has layers, as `docker save` writes them: use `docker export`
#> root.from: {} overlaps the agent's state_dir{}
#> {}unpacking root.from has failed{}
#> root.from: {}missing: No such file{}
fact state
#> Maintenance
remuda pool update default --set root.from=debian:12 2>&1 | grep -o 'root.image. for an image'
#> root.image` for an image
set_root root.from=$HOME/system

## templates that nothing uses are deleted
job true; set_root root.from=; when '! ls -d ~/dev/templates/*/ && ! ls -d ~/dev/agent-1/workers/*/aside/*'
job 'id -un'
#> remuda-{}
