# Tests commands whose output goes to a full disk.
#: use basics

## help, a list and a script
for command in --help explain 'completions bash'; do refusal 1 eval "remuda $command > /dev/full"; done
#> error: cannot write to stdout: No space left on device{}
#> error: cannot write to stdout: No space left on device{}
#> error: cannot write to stdout: No space left on device{}
