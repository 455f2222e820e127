# Tests the hint for an IPv6 address without brackets, wherever an address can be given.
#: use basics
#: env REMUDA_ENDPOINTS=127.0.0.1:$FIRST_PORT

## settings and flags
rejects() { exits 2 'in brackets, as in [::1]' remuda "$@"; }
address=::1:$FIRST_PORT other_port=$((FIRST_PORT + 1))
# Both the server and the agent lack required settings, so neither starts even if it accepts the address.
for setting in "cluster=1=$address,$other_port" "cluster=1=[::1]:$other_port,$address" console.hosts=::1 \
  {advertise.peer,advertise.client,listen.client}=$address; do
  rejects server --set "$setting"
done
for setting in {endpoints,listen,admin}=$address advertise=https://$address; do rejects agent --set $setting; done
rejects --endpoints $address pool list
rejects --endpoints unix:missing cluster add $address
rejects runners command --admin $address -- true
rejects runners gitea http://$address/web
#> [exit 0]
