# Tests that an agent discards a template that it had not finished when it crashed.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: use root_crashes

## each step
failpoints=(agent.template.{after_base,in_prepare,before_rename}); dev_with_failpoints "${failpoints[@]}"
for failpoint in "${failpoints[@]}"; do
  dies $failpoint remuda pool update default --set "root.prepare=['sh', '-c', 'sleep .2; echo $failpoint >> /made']"
  when "job 'grep $failpoint /made'"; job 'wc -l < /made'
done | xargs
#> 1 1 1
ls -d ~/dev/templates/*-new 2> /dev/null; stop_and_list_leftovers
#> 0 mounts
