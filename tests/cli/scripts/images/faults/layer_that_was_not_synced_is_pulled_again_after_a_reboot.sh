# Simulates a reboot by changing the boot ID that the layers have recorded.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## one of two layers is damaged
cluster; push ci:1 base 'file v intact'; in_image $FAULTY/ci:1 true --wait-clean
when '[ $(ls $STATE/images/*/synced | wc -l) = 2 ]'; stop_agent
sed -i 's/"boot_id":"/&earlier-/' $STATE/images/*/layer.json
damaged=$(dirname $STATE/images/*/files/v); : > $damaged/v; rm $damaged/../synced
agent; in_image $FAULTY/ci:1 'cat /v'
#> intact
for number in 0 1; do grep -c "^GET .*$(layer ci:1 $number)" ~/servers/requests; done
#> 1
#> 2
