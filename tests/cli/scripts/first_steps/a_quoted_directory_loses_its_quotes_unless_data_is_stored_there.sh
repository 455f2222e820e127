# Tests directory settings whose values are in quotes, as `docker run --env-file` leaves them.
export REMUDA_SERVER__DATA_DIR="\"$PWD/replica\"" REMUDA_AGENT__STATE_DIR="\"$PWD/agent\""
printf '[[workers]]\npool = "p"\nname = "w"\n' > agent.toml
replica() { exec remuda server --set cluster=1=127.0.0.1:0 --set=listen.{client,peer,admin}=127.0.0.1:0; }
agent() { exec remuda agent --config agent.toml --set endpoints=127.0.0.1:0 --set containment=off --set cgroup=off; }

# Runs the replica or the agent until it has locked its directory.
start() {
  $1 &> log &
  when "find . -iname '*lock' -path '*/$1*' -not -path './.git/*' | grep . || ! kill -0 $!"; kill $!; wait
}

## a first start
start replica; start agent; echo ./*/
#> ./agent/ ./replica/

## stored data
mkdir -p "\"$PWD/"{replica,agent}'"/lost+found'
for daemon in replica agent; do start $daemon; grep -c 'with its quotes' log; done
#> 1
#> 1
echo ./*/
#> ./"/
