# Prints the state that a process may have inherited. Fields 19 and 41 are the nice value and the scheduling policy.
exec 2> /dev/null
cat <&7
cat /proc/self/oom_score_adj /proc/self/timerslack_ns
awk '{print $19, $41}' /proc/self/stat
ionice | cut -d : -f 1
ulimit -t
[ "$(ulimit -n)" -le 524288 ] && echo few
echo "none${NOTIFY_SOCKET-}"
