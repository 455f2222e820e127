# Tests an agent of a release that knows neither images nor `--network none`.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare
#: use previous_release
#: requires previous_release

## a downgrade before a lease's first command, and an upgrade
cluster; push ci:1 base 'file version one'; set_root cleaning.attempts=1
remuda acquire --wait 20s --image $OPEN/ci:1 > /dev/null 2>&1
kill_agent; AGENT_PROGRAM=$(previous_release)/remuda agent
when 'remuda exec -- echo ran >> ran 2> error; grep "File exists" error'; cat ran
#> [exit 0]
remuda return > /dev/null 2>&1; when '[ "$(fact state)" = Maintenance ]'

# The agent serves only pools and jobs without the new settings.
set_root 'root.allowed_images=[]'; free; job 'echo ran'
#> ran
refused $OPEN/ci:1
#> 125 AGENT_TOO_OLD
remuda run --wait 20s --network none -- echo ran 2>&1 | grep ^reason
#> reason: AGENT_TOO_OLD
for setting in root.network=none root.image=$OPEN/ci:1; do
  remuda pool update default --set root.network=own --set $setting > /dev/null
  when '[ "$(fact state)" = Maintenance ]'; remuda run --wait 0s -- echo ran 2>&1 | grep ^reason
done
#> reason: NO_AVAILABLE_WORKER
#> reason: NO_AVAILABLE_WORKER

stop_agent; agent; when 'remuda worker resume w-1'; when 'fact root | grep sha256:'; job 'cat /version'
#> one
