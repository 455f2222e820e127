# Tests `job_cpus`.
#: only-if [ $(nproc) -gt 1 ]
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: use resources

## jobs, later commands and root.start
cpu() { remuda worker get w-$1 | sed -n 's/^share  *CPUs //p'; }
two_workers 'job_cpus = 1' '' ''; when '[ -n "$(cpu 2)" ]'; [ $(cpu 1) != $(cpu 2) ]
#> [exit 0]

# Field 39 is the current CPU. Four loops compete for it, so the scheduler would move some of them if it could.
busy='for loop in 1 2 3 4; do for n in $(seq 50); do cut -d " " -f 39 /proc/self/stat; done & done | sort -u'
count_cpus() {
  for n in 1 2; do on $n nproc; on $n "$busy" | diff - <(cpu $n); done
  remuda acquire --wait 20s -- sh -c 'remuda exec -- true; remuda exec -- nproc'
}
in_both count_cpus | xargs
#> 1 1 1 1 1 1
set_root 'root.start=["sh", "-c", "nproc > /at-start"]'; on 1 'cat /at-start'
#> 1
