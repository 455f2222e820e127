# Tests that a return names a foreign process that uses the worker's directory.
#: use basics
#: dev --workers 1

## a process in an additional directory
mkdir w-1; configure "cleaning.folders=['$PWD/{worker}']"; quiet remuda acquire --wait 30s
cd w-1; sleep 60 & cd ..; when "grep sleep /proc/$!/comm"
remuda return > /dev/null; remuda returns get w-1 | grep -c "outside-process=1 .sleep($!)"
#> 1
kill $!
