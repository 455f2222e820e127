# Tests that a job reaches its host by name, although the host's /etc/hosts maps that name to a loopback address.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## a name on its own line, and as an alias of localhost
printf '127.0.0.1 localhost\n127.0.1.1 build1.example build1\n' > ~/hosts; mount --bind ~/hosts /etc/hosts
add_lan; mkdir ~/www; echo served > ~/www/page; dev --root ~/system
busybox httpd -f -p 8000 -h ~/www & DEV+=" $!"; when 'curl -s build1:8000/page'
job 'wget -qO- build1:8000/page build1.example:8000/page; httpd -p 8000 -h /etc; wget -qO- w-1:8000/hostname'
#> served
#> served
#> w-1
hostname build2; echo '127.0.0.1 localhost build2' > ~/hosts; ip route add default via 10.9.0.254
job 'wget -qO- build2:8000/page; httpd -p 8000 -h /etc; wget -qO- localhost:8000/hostname'
#> served
#> w-1
