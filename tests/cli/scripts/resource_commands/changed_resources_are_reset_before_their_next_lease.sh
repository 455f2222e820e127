# Tests which changes make the agent reset a free lease-only worker.
#: use basics
#: use resource_pool
#: dev --workers 0
#: setup create_resource_pool db && resource_settings db/db-{1..3} && start_agent agent && when_workers available 3
#: setup sed -i 's|/db-2|/another|' agent.toml
#: agent agent.toml

# Runs a command, and lists the resources that it caused to be reset.
reset_by() {
  cd; when_workers available 3; rm -f db-? another
  "$@" > /dev/null; when_workers available 3; grep -ls reset another db-? | xargs
}

## changing an annotation
when 'grep reset ~/another'
#> [exit 0]

## resuming one worker
reset_by remuda worker resume db-1
#> db-1

## resuming all
reset_by remuda worker resume --pool db --selector os=linux
#> another db-1 db-3

## changing a hook
reset_by remuda pool update db --set cleaning.hooks.clean.timeout=7s
#> another db-1 db-3
