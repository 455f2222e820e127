# Tests that a job in a fresh root can take turns with the host at a lock in a directory of root.show.
#: requires has_fresh_roots
#: use roots
#: setup for link in lib lib64; do ln -s usr/$link ~/system/$link; done
#: dev --workers 1 --root ~/system

## the job gets the lock only after the host has released it
mkdir -m 755 ~/locks; install -m 666 /dev/null ~/locks/board; set_root "root.show=['/usr', '$HOME/locks']"
take() { job "/usr/bin/flock --nonblock $HOME/locks/board echo taken || echo busy" 2> /dev/null; }
exec 9< ~/locks/board; flock 9; take; flock --unlock 9; take
#> busy
#> taken
