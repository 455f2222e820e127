# Tests that a job can change its whole system and start daemons, and that the next job sees none of it.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

## the user, directories and host name
job 'id -un; pwd; hostname; echo $HOME $TMPDIR $DEBIAN_FRONTEND; hostname -i'
#> root
#> /work
#> w-1
#> /root /tmp noninteractive
#> 127.0.1.1
fact root
#> {}/system as of 20{}Z; own network{}

## the next job finds nothing, and neither does the template
job 'echo x > /etc/mine; rm /bin/vi; echo ann:x:7:7::/: >> /etc/passwd; mkdir /x; mount -t tmpfs x /x
  touch /tmp/t /run/r ~/h; setsid sleep 999 > /dev/null 2>&1 &'
job 'ls /etc/mine /bin/vi /x /tmp/t /run/r ~/h 2> /dev/null; grep ann /etc/passwd; ! pidof sleep'
#> /bin/vi
ls -m ~/system/etc
#> group, passwd

## the commands of a lease share the root, with its daemons
remuda acquire -- bash -c 'remuda exec -- sh -c "echo hello > /etc/mine; httpd -p 80 -h /etc"
  remuda exec -- wget -qO- http://localhost/mine
  remuda cp README :/usr/share/; remuda cp :/etc/mine .; cat mine; remuda exec -- cat /usr/share/README'
#> hello
#> hello
#> x

## a shell has a terminal with a name, and job control
# Keep stdin open. At end of input, `script` types a key whose echo could precede any line of output.
when '[ -e ended ]' | (typed "remuda shell -- sh -ic 'tty; echo tty > /dev/tty; set -o | grep monitor'"; touch ended) |
  tr -s ' ' | grep -ao '/dev/pts/0\|^tty\|monitor on'
#> /dev/pts/0
#> tty
#> monitor on

## another user reads the project and writes to /dev/stdout
remuda run . -- su joe -c 'cat README > /dev/stdout; echo e > /dev/stderr' 2>&1 | sort
#> e
#> x

## the project's files do not keep the owner that the last job gave them
mkdir src; touch src/main; ln -s main src/link; commit; remuda run . --wait-clean -- chown -Rh 1000:1000 /work
remuda run . -- stat -c %u:%g . README src src/main src/link | uniq
#> 0:0

## an archive with the owners of a large company
mkdir big; touch big/f; tar --owner=806984 --group=89939 -cf big.tar big; commit
remuda run . -- sh -c 'tar -xf big.tar -C /tmp && stat -c %u:%g /tmp/big/f'
#> 806984:89939

## a directory of the template is renamed, /etc/hosts is replaced, /tmp is emptied
job 'i=$(stat -c %i /usr/share/doc); mv /usr/share/doc /usr/doc; [ $i = $(stat -c %i /usr/doc) ] && echo renamed
  sed -i s/w-1/db/ /etc/hosts && rm -rf /tmp/* /var/tmp/* ~/.cache && grep -c db$ /etc/hosts'
#> renamed
#> 1

## orphans are reaped, and signals to every process end neither the root nor the command
job '(true &); kill 1; kill -9 1; trap : TERM; kill -TERM -1; sleep 0.2
  while ps -o stat | grep -q Z; do sleep 0.05; done; exit 7'
#> [exit 7]

## a job that is stopped keeps its network and daemons during the grace period
set_root 'root.start=["httpd", "-h", "/etc"]'
JOB='trap "sleep 0.3; wget -qO- localhost/hostname; ip -o link | grep -c eth0; exit" TERM; touch /t; sleep 999 & wait' \
  remuda acquire -- bash -c 'remuda exec -- sh -c "$JOB" > output &
    until remuda exec -- test -e /t; do sleep 0.05; done; remuda return > /dev/null; wait' 2> /dev/null
cat output
#> w-1
#> 1
set_root 'root.start=[]'

## a detached job leaves output and results
remuda run -d --job night --fetch out -- sh -c 'echo made | tee out; chmod 600 out'
#> night
remuda logs -f night
#> made
remuda fetch
#> out
cat out
#> made

## a job declares its worker unfit
job 'echo broken > $REMUDA_OUTCOME' 2> /dev/null; fact state
#> Maintenance
remuda worker resume w-1 &> /dev/null; free

## a program that is not there
remuda run -- nothing 2> /dev/null
#> [exit 127]
