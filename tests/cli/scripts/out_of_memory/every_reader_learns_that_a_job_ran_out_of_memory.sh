# Tests that every command that shows a job's result reports when the kernel has killed a process for lack of memory.
#: requires has_fresh_roots
#: use roots
#: timeout 240

## run, logs, jobs and exec
REMUDA_AGENT__JOB_MEMORY_BYTES=50000000 dev; greedy='dd if=/dev/zero of=/dev/null bs=300M count=1'
job "exec $greedy" --job big --status-file status
#> remuda: out of memory: the kernel killed 1 process of the job. The job's limit is 50.0 MB (the agent's job_memory_bytes)
#> [exit 137]
grep -o '"outOfMemory[^}]*' status
#> "outOfMemory":{"kills":1,"limitBytes":50000000
remuda logs -f big
#> remuda: out of memory: the kernel killed 1 process of the job. The job's limit is 50.0 MB (the agent's job_memory_bytes)
#> [exit 137]
remuda jobs big | grep problem
#>   problem  out of memory: the kernel killed 1 process of the job. The job's limit is 50.0 MB (the agent's job_memory_bytes)

job "{ $greedy; } 2> /dev/null; true"
#> remuda: out of memory: the kernel killed 1 process of the job. The job's limit is 50.0 MB (the agent's job_memory_bytes)
job 'kill -9 $$'
#> [exit 137]
remuda logs -f $(remuda run -d --wait 20s -- $greedy)
#> remuda: out of memory: the kernel killed 1 process of the job. The job's limit is 50.0 MB (the agent's job_memory_bytes)
#> [exit 137]

remuda acquire --job many --wait 20s -- sh -c "remuda exec -- $greedy; remuda exec -- true"
#> remuda: out of memory: the kernel killed 1 process of the job. The job's limit is 50.0 MB (the agent's job_memory_bytes)
remuda logs many 2>&1 | tail -n 1
#> remuda: out of memory: the kernel killed 1 process of the job. The job's limit is 50.0 MB (the agent's job_memory_bytes)
