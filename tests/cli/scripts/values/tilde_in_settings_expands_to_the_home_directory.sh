# Tests `~` in settings, with a path that is a file so that startup fails with an error that shows it.
#: use basics

## a replica and an agent
touch ~/taken
for setting in data_dir=$HOME/taken 'data_dir=~/taken'; do
  exits 1 ~/taken remuda server --set replica_id=1 --set={cluster=1,listen.{client,peer,admin}}=127.0.0.1:0 \
    --set $setting
done
printf '%s\n' "endpoints = ['127.0.0.1:$FIRST_PORT']" "state_dir = '~/taken'" "$(worker ci w-1)" > agent.toml
exits 1 ~/taken remuda agent --config - < agent.toml; [ ! -e ./~ ]
#> [exit 0]
