# Tests a full-screen program in `remuda shell`, through a private tmux server.
#: timeout 180
#: slow it pauses the agent for ten seconds
#: requires type jq tmux vi
#: use basics
#: dev --workers 1
tmux() { command tmux -S socket -f /dev/null "$@"; }
enter() { tmux send-keys "$1" Enter; }
shows() { tmux capture-pane -p | grep "$1"; }

## vi
export REMUDA_LEASE=$PWD/lease.json; quiet remuda acquire --pool default --job build --wait 30s
tmux new-session -d -x 100 -y 30 'bash --norc'; trap 'tmux kill-server' EXIT
enter 'remuda shell; echo status $?'; enter "PS1='there> '"; when 'shows "^there>"'
enter 'vi -u NONE file'; when "shows '\"file\" \[New'"; tmux send-keys 'ifirst line' Escape

# The new window size takes a moment to reach the worker.
tmux resize-window -x 70 -y 20
when 'shows columns=70 || ! enter ":set columns?"'; when 'shows lines=20 || ! enter ":set lines?"'

agent=$(dev_pid agent 1); kill -STOP $agent; tmux send-keys 'osecond line' Escape; sleep 10; kill -CONT $agent
when 'shows "second line"'; enter :wq; enter 'cat file; exit 7'; when 'shows "status 7"'

enter "stty -a | tr ' ' '\n' | grep -cx -e icanon -e echo"; when 'shows ^2$'; quiet remuda return
#> [exit 0]
