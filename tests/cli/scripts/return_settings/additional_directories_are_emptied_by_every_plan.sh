# Tests that `cleaning.folders` is emptied whatever the cleaning steps are, and that there is time to do so.
#: use basics
#: dev --workers 0
check_directory_is_emptied() {
  quiet remuda run --wait-clean -- touch "$HOME/w-1/leftover" && ls ~/w-1
}

## the directories get the unused part of cleaning.timeout
configure "cleaning.folders=['$HOME/{worker}']" cleaning.timeout=30m
remuda pool get default --toml --all | grep '"temp"'
#> {}timeout = "29m 4s"{}

#: setup agent_settings agent "containment = 'off'" "$(worker default w 'count = 1')"
#: agent agent.toml
## a reset that leaves the directories alone
when_workers available 1
configure "cleaning.reset.command=['true']"
check_directory_is_emptied
#> [exit 0]

## custom steps
configure "cleaning.steps=[{name='stop', kind='stop'}, {name='files', kind='files'}, {name='last', kind='baseline'}]"
check_directory_is_emptied
#> warning: pool default: cleaning.steps: the step `temp` was added to empty cleaning.folders; {}

## a temp step that only later attempts run
configure "cleaning.steps=[{name='stop', kind='stop'}, {name='temp', kind='temp', from_attempt=2}]"
check_directory_is_emptied
#> warning: pool default: cleaning.steps: the step `temp-2` was added to empty cleaning.folders; {}

## a temp step with a short timeout of its own
configure "cleaning.steps=[{name='stop', kind='stop'}, {name='temp', kind='temp', timeout='4s'}]"
#> warning: pool default: cleaning.folders: the step `temp` has only 4s {}
