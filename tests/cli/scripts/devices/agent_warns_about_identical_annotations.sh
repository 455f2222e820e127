# Tests the warning about lease-only workers that seem to stand for one resource.
#: use basics
#: dev --workers 0

# warnings NAME SETTING: starts an agent, and prints the groups of workers that it warns about.
warnings() {
  agent_settings "$1" "$2" "$(worker default counted 'count = 2' "annotations.db = '1'")" \
    "$(worker default a "annotations.db = '2'")" "$(worker other b "annotations.db = '2'")" \
    "$(worker default unique "annotations.db = '3'")" "$(worker default plain 'count = 2')"
  start_agent "$1"; when "grep 'agent started' ~/$1.log"
  sed -n '/identical annotations/p' ~/"$1.log"
}

## lease-only workers
warnings devices 'commands = false'
#> {}"default/counted-1, default/counted-2"{}
#> {}"default/a, other/b"{}

## ordinary workers
warnings host 'commands = true'
#> [exit 0]
