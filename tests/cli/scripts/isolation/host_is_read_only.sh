# Tests that a job writes only to its own directories and to those that it shares on purpose.
#: requires is_root && type setpriv socat pasta jq ssh && unshare -mn true
#: use basics
#: use isolation
#: unshare

# writes PATH...: says for each path whether a job can create it.
writes() { job "for path in $*; do touch \$path 2> /dev/null && echo yes || echo no; done | xargs"; }

# check KIND: tries a world-writable directory, a shared one, the locks, the pool's directory and the job's own.
check() {
  isolated_host; mkdir -m 1777 /mnt/cache /mnt/folders; configure 'cleaning.folders=["/mnt/folders/{worker}"]'
  agent "$1" 'shared_paths = ["/mnt/cache"]'
  writes /mnt/scratch/x /mnt/cache/x /run/lock/x /mnt/folders/w-1/x '$HOME/x' /tmp/of-a-job-$FIRST_PORT
  find /mnt/scratch /mnt/cache -type f
}

## a root agent
check root
#> no yes yes yes yes yes
#> /mnt/cache/x

## an ordinary user's agent
check user
#> no yes yes yes yes yes
#> /mnt/cache/x

## root in a container, where Landlock stands in for the mounts
private_users; check container
#> no yes yes yes yes yes
#> /mnt/cache/x

## a job of an ordinary user's agent has its own home and runtime directory
isolated_host; touch /run/user/65534/agent-socket; agent user
job '[ "$(getent passwd $(id -u) | cut -d : -f 6)" = "$HOME" ] && id -un; touch /run/user/65534/mine; ls /run/user/65534'
#> nobody
#> mine
job 'ls /run/user/65534'; ls /run/user/65534
#> agent-socket

## sockets, devices and terminals keep working, even in a hidden directory if they are shared
isolated_host
for socket in /run/open.sock /run/user/65534/shared.sock; do
  socat UNIX-LISTEN:$socket,fork,mode=666 'SYSTEM:echo hello' & SERVERS+=($!); when "[ -S $socket ]"
done
agent root 'shared_paths = ["/run/user/65534/shared.sock"]'
job 'socat -u UNIX:/run/open.sock -; socat -u UNIX:/run/user/65534/shared.sock -; echo > /dev/null &&
  script -qec "chmod 600 \$(tty)" /dev/null && echo terminal'
#> hello
#> hello
#> terminal

## a job has its own directory for a database's socket, unless the host's server is there
isolated_host; install -d -m 2775 /run/postgresql; agent root; writes /run/postgresql/.s.PGSQL.5432; ls -A /run/postgresql
#> yes
socat UNIX-LISTEN:/run/postgresql/.s.PGSQL.5432,fork,mode=666 'SYSTEM:echo host' & SERVERS+=($!); when '[ -S /run/postgresql/.s.PGSQL.5432 ]'
job 'socat -u UNIX:/run/postgresql/.s.PGSQL.5432 -'
#> host

## the operator can leave the host writable
isolated_host; agent root 'shared_paths = ["/"]'; writes /mnt/scratch/x
#> yes

## the workers wait for a shared path, which may be a link into a directory that jobs do not see
isolated_host; mount -t tmpfs private /var/tmp; mkdir -m 777 /var/tmp/cache; agent root 'shared_paths = ["/mnt/cache"]'; why_out
#> remuda-isolation: create this path, or correct the agent's shared_paths: /mnt/cache
exits 2 'shared_paths: /mnt/cache does not exist' remuda agent --config /mnt/agent.toml --check
ln -s /var/tmp/cache /mnt/cache; quiet remuda worker resume w-1; job 'touch /mnt/cache/x'; ls /var/tmp/cache
#> x

## ssh accepts the host's settings under an ordinary user's agent
isolated_host; mount -t tmpfs -o mode=755 private /etc/ssh; mkdir /etc/ssh/ssh_config.d
echo 'Include /etc/ssh/ssh_config.d/*.conf' > /etc/ssh/ssh_config; echo 'Port 2222' > /etc/ssh/ssh_config.d/port.conf
agent user; job 'ssh -TG example | grep ^port'
#> port 2222

## the agent closes a directory that somebody else has created
isolated_host; mkdir -m 755 /mnt/state /mnt/state/workers; agent root; when_workers available 1; stat -c %a /mnt/state
#> 700
