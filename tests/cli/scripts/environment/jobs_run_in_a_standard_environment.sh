# Tests that a job gets the environment that users expect, and inherits nothing from the shell that started the agent.
#: use basics
#: dev --workers 0
#: timeout 120

## an agent with the longest names, a strict umask, an open file, resource limits and a low priority
pool=linux-large-with-a-name-that-says-everything-about-its-machines
name=ci-runner-fra-01-with-a-name-that-says-where-in-the-rack-it-is
job() { remuda run --pool $pool --wait 30s "${@:2}" -- bash -uc "$1" 2>> jobs.log; }
cd; cp "$HELPERS/environment/inherited.sh" .; unset LC_ALL

# The hook replaces its output file atomically, because it runs again after each job.
hook="cd $HOME; bash inherited.sh > hook.new; mv hook.new hook.state"
quiet remuda pool create $pool --set "cleaning.hooks.pre_clean.command=['bash', '-c', '$hook']"
agent_settings agent 'env = { HTTPS_PROXY = "http://proxy:3128", PLACE = "host" }' \
  "$(worker $pool $name 'env.PLACE = "worker"')"
(
  umask 077; echo secret > secret; exec 7< secret; ulimit -St 3600; ulimit -n 1048576
  NOTIFY_SOCKET=~/notify exec choom -n 600 -- nice -n 5 ionice -c 3 chrt --batch 0 \
    remuda agent --config agent.toml --set state_dir=$HOME/lib/agent
) &> agent.log &
trap 'kill $!; wait' EXIT; when_workers available 1

# Despite the umask, jobs do not run as root, and a replica under another user can keep its data next to the agent's.
job '[ $(id -u) != 0 ] && echo x > "$HOME/x"' && stat -c %a lib lib/agent | xargs | grep -xE '755 7(00|11)'
#> 755 7{}

# Only root can reset all of the inherited state. The hook has run before the worker became available.
if is_root; then
  printf '%s\n' 0 50000 '0 0' none unlimited few none > defaults
  job "$(cat inherited.sh)" > job.state && diff defaults job.state && diff defaults hook.state
fi
#> [exit 0]

job '[ "$USER" = "$(id -un)" ] && [ "$LOGNAME" = "$USER" ] && [ -x "$SHELL" ]'
#> [exit 0]
job 'locale charmap'
#> UTF-8
job 'echo x > f && tar --format=ustar -cf f.tar f && tar -tf f.tar'
#> f
# These are the longest socket paths that Python's multiprocessing, ssh-agent, gpg-agent and BuildKit bind.
job 'for path in $TMPDIR/pymp-abcdefgh/listener-abcdefgh $TMPDIR/ssh-XXXXXXXXXXXX/agent.4194304 \
  $HOME/.gnupg/S.gpg-agent.browser $XDG_RUNTIME_DIR/buildkit/buildkitd.sock; do
  mkdir -p ${path%/*}
  perl -MIO::Socket::UNIX -e "IO::Socket::UNIX->new(Local => shift, Listen => 1) or die \$!" $path && echo bound
done' | xargs
#> bound bound bound bound
job 'find "$TMPDIR" "$HOME" -maxdepth 0 -type d | wc -l'
#> 2
job 'echo "$HTTPS_PROXY $PLACE"'
#> http://proxy:3128 worker
job 'echo $PLACE' --env PLACE=caller
#> caller
job 'echo a > /dev/stdout; echo b | tee /dev/stderr'
#> a
#> b
job '[ "$KRB5CCNAME" = "FILE:$HOME/.krb5cc" ]'
#> [exit 0]
