# The seeded test of root settings and faults. It needs images.sh.
#
# Each step arms one fault, changes the pool's settings, and runs jobs during the fault and after its repair. A job must
# see exactly what the settings grant, on a template whose fetch, pull and preparation have all finished.

FAILPOINTS=(
  agent.template.{after_base,in_prepare,before_rename}
  agent.root.{before_maker,after_{group,layers,network,first,folders},before_record}
)
INJECTED_FAULTS=({fetch,pull,prepare,start}-{fails,is-killed} directory-is-{missing,replaced} "${FAILPOINTS[@]}")
[ "$REMUDA_SEED$REMUDA_SEEDS" ] ||
  INJECTED_FAULTS=(fetch-is-killed pull-fails prepare-fails directory-is-{missing,replaced} agent.root.after_layers)
# The number of seconds after which a wait fails.
WAIT_TIMEOUT=90

start_random_cluster() {
  umask 022; mkdir ~/{gate,a,b,link-0}; ln -s ~/link-0 ~/link; add_lan
  echo a > ~/a/name; echo b > ~/b/name; echo link-0 > ~/link/name
  REMUDA_FAILPOINTS=$(IFS=';'; echo "${FAILPOINTS[*]/%/=abort}")
  export REMUDA_FAILPOINTS REMUDA_FAILPOINT_GATE=~/gate REMUDA_FAILPOINT_MARKS=~/marks

  # The pool's commands call `step` halfway. Every root can see ~/gate.
  cat > ~/gate/step << END
while [ -e $HOME/gate/\$1-is-killed ]; do sh -c 'sleep 0.2; :' stalled-in-$HOME; done
[ ! -e $HOME/gate/\$1-fails ]
END
  cat > ~/gate/fetch << END
rm -f $HOME/source/last; cp -a $HOME/system/. $HOME/source; sh $HOME/gate/step fetch && echo whole > $HOME/source/last
END
  echo "echo \$1 > /begun; sh $HOME/gate/step prepare && echo \$1 > /prepared" > ~/gate/prepare
  echo "sh $HOME/gate/step start && echo \$1 > /started" > ~/gate/start
  cat > ~/gate/probe << END
exec 2> /dev/null
network=none
ip link show eth0 > /dev/null && network=own
wget -qO /dev/null 127.0.0.1:5000/v2/ && network=host
size=0
[ \$(df -Pk /work | awk 'END { print \$2 }') -le 32768 ] && size=32MiB
[ "\$(cat /begun)" = "\$(cat /prepared)" ] || echo half prepared
echo \$(cat /last $HOME/a/name $HOME/b/name $HOME/link/name) \$network \$size \$(cat /started /prepared)
END

  cluster 1 ''; push own:1 base 'file last whole'
  update cleaning.attempts=1 faults.worker_jobs=0 cache_bytes=0
  VERSION=0 UPDATES=0
}

fail() { echo "REMUDA_SEED=$SEED, $CURRENT_FAULT: $1"; remuda worker get w-1; tail -n 5 ~/agent.log; exit 1; }
update() { remuda pool update default "${@/#/--set=}" > /dev/null || fail "cannot set $*"; }

# pick VARIABLE VALUE...: assigns one of the values. A subshell would not advance the random sequence.
pick() { local values=("${@:2}"); printf -v "$1" %s "${values[RANDOM % ${#values[@]}]}"; }

# await COMMANDS: waits until the commands succeed, and meanwhile restarts the agent if it has died.
await() {
  local deadline=$((SECONDS + WAIT_TIMEOUT))
  until eval "$1" > /dev/null; do
    ((SECONDS < deadline)) || fail "timed out waiting for: $1"
    kill -0 "$AGENT" || agent
    sleep 0.1
  done
}
is_checked() { fact state | grep -E 'Available|Maintenance'; }
is_settled() {
  local status
  status=$(remuda worker get w-1) && grep -E '^state +(Available|Maintenance)' <<< "$status" &&
    ! grep '^root .*being made' <<< "$status"
}

# change_access SETTING...: draws every setting that does not describe the template, and applies them with the given ones.
# The host then checks its template again.
change_access() {
  local name show="'$HOME/gate'" on_demand
  pick SHOWN '' a b 'a b' link 'a link'
  pick NETWORK host own none
  pick SIZE 0 0 32MiB
  pick on_demand true false false
  case $CURRENT_FAULT in
    directory-is-missing) SHOWN='a b' ;;
    directory-is-replaced) SHOWN='link' on_demand=false ;;
  esac

  for name in $SHOWN; do show+=", '$HOME/$name'"; done
  update "root.show=[$show]" "root.network=$NETWORK" "root.size_bytes=$SIZE" "root.on_demand=$on_demand" \
    "root.start=['sh', '$HOME/gate/start', '$((++UPDATES))']" "$@"
}

# change_template directory|image: changes the access, and asks for a new template from this kind of source.
change_template() {
  local prepare="root.prepare=['sh', '$HOME/gate/prepare', '$((++VERSION))']"
  if [ "$1" = image ]; then
    push "ci:$VERSION" base "random r$VERSION 200000; file last whole"
    change_access "$prepare" "root.image=$FAULTY/ci:$VERSION" 'root.fetch=[]'
  else
    change_access "$prepare" "root.from=$HOME/source" "root.fetch=['sh', '$HOME/gate/fetch']"
  fi
}

# check_job pool|image: runs a job in the pool's root or in its own image, and compares what it sees with the settings.
# Returns 1 if the job does not start.
check_job() {
  local name expected=whole flags=() seen
  for name in $SHOWN; do expected+=" $(cat ~/"$name"/name)"; done
  expected+=" $NETWORK $SIZE"
  if [ "$1" = image ]; then flags=(--image "$OPEN/own:1"); else expected+=" $UPDATES $VERSION"; fi

  seen=$(remuda run -n --wait 10s "${flags[@]}" -- sh ~/gate/probe 2> ~/error)
  [[ $? != 125 || $seen ]] || return 1
  [ "$seen" = "$expected" ] || fail "a job saw '$seen' instead of '$expected' $(< ~/error)"
}

# Checks a job, which must start unless the worker is out of service.
check_offered_worker() {
  local root
  pick root pool pool pool image
  await is_checked
  [ "$(fact state)" = Maintenance ] || check_job "$root" || fail "an offered worker failed a job: $(< ~/error)"
}

# Injects $CURRENT_FAULT while the settings change, and checks the jobs that run meanwhile.
inject_fault() {
  local source
  pick source directory directory image
  case $CURRENT_FAULT in
    fetch-*)
      change_template directory; await is_settled
      touch ~/gate/"$CURRENT_FAULT"
      if ((RANDOM % 3)); then rm -r ~/source; change_access; else change_template directory; fi
      ;;
    pull-fails) pick source 404 503 no-blobs; fault "$source"; change_template image ;;
    pull-is-killed) fault stall; change_template image ;;
    directory-is-missing) mv ~/b ~/moved; change_access ;;
    directory-is-replaced)
      change_access; await "is_settled && grep ready $STATE/workers/default.w-1/leases/*/root/made.json"
      mkdir ~/link-$UPDATES; echo link-$UPDATES > ~/link-$UPDATES/name; ln -sfn ~/link-$UPDATES ~/link
      check_job pool || fail "a job did not start: $(< ~/error)"
      ;;
    *) rm -f ~/marks; touch ~/gate/"$CURRENT_FAULT"; change_template "$source" ;;
  esac

  case $CURRENT_FAULT in
    agent.*)
      # Only a job reaches this failpoint.
      if [ "$CURRENT_FAULT" = agent.root.after_folders ]; then await is_settled; check_job pool; fi
      # An executable without failpoints just finishes the template.
      await "[ -s ~/marks ] || { ! grep -qaF $CURRENT_FAULT ~/bin/remuda && is_settled; }"
      rm ~/gate/"$CURRENT_FAULT"
      ;;
    *-is-killed)
      await "[ -e ~/servers/stalled ] || pgrep -f stalled-in-$HOME"
      [ "$CURRENT_FAULT" = start-is-killed ] || check_offered_worker
      kill_agent
      # The restarted agent must not finish the step, so that jobs would get whatever the first attempt has left.
      if [ "$CURRENT_FAULT" = pull-is-killed ]; then fault 503; else mv ~/gate/"$CURRENT_FAULT" ~/gate/"${CURRENT_FAULT%%-*}-fails"; fi
      agent; change_access
      ;;
    *-fails) await is_settled; check_offered_worker; change_access ;;
  esac
  await is_settled; check_offered_worker
}

# Ends every fault. The worker must then run jobs on the latest template.
repair() {
  rm -f ~/gate/*-fails; fault ''
  [ ! -e ~/moved ] || mv ~/moved ~/b
  change_access; await is_settled
  check_job pool || fail "no job starts after the repair: $(< ~/error)"
}

# run_seed SEED: injects every fault once, in a random order.
run_seed() {
  local remaining=("${INJECTED_FAULTS[@]}") index
  SEED=$1 RANDOM=$1 CURRENT_FAULT=none
  change_template directory; await is_settled

  while ((${#remaining[@]})); do
    index=$((RANDOM % ${#remaining[@]}))
    CURRENT_FAULT=${remaining[index]}
    remaining=("${remaining[@]:0:index}" "${remaining[@]:index+1}")
    echo "$SECONDS s: $CURRENT_FAULT" >&2
    inject_fault; repair
  done
}
