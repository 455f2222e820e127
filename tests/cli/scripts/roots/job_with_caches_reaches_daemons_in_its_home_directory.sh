# Tests the sockets and FIFOs that `root.start` creates beneath the overlay of the caches.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

## a FIFO, and a socket in a cached directory
# BusyBox's syslogd listens on the socket to which /dev/log points.
cat > ~/system/start <<'END'
cd; mkfifo fifo; (while :; do echo from the fifo > fifo; done) &
mkdir -p .cache/log; ln -s /root/.cache/log/socket /dev/log; syslogd -O /tmp/log
until [ -S .cache/log/socket ]; do sleep 0.01; done
END
set_root 'root.start=["sh", "/start"]'
talk='logger through the socket; timeout 20 sh -c "until grep -o through.* /tmp/log; do sleep 0.05; done"'
for _ in cold warm; do job "timeout 20 head -n 1 ~/fifo; $talk" .; done
#> from the fifo
#> through the socket
#> from the fifo
#> through the socket

# A job can delete a socket, as a restarting daemon does, and the caches do not keep a link to one.
job 'rm ~/.cache/log/socket && touch ~/.cache/log/kept' .; job true .
set_root 'root.start=["touch", "/root/other"]'; job 'ls ~/.cache/log' .
#> kept
