# Tests that `remuda run` treats arguments, input, terminals and signals as any other program in a shell does.
#: use basics
#: dev
exec 2>> ~/stderr.log

## arguments reach the job unchanged
$RUN printf '%s|' a '' 'b c' $'x\ny' '*' '$HOME' é
#> a||b c|x
#> y|*|$HOME|é| [no newline]
$RUN sh -c 'echo $#' sh $(seq 100000)
#> 100000
remuda run --pool default --job 'Test (é, 3.12) & more' -- printenv REMUDA_JOB
#> Test (é, 3.12) & more
remuda run --pool default --env REMUDA_ENDPOINTS -- printenv REMUDA_ENDPOINTS > out && diff out - <<< $REMUDA_ENDPOINTS

## closed or unusual files
$RUN sh -c 'exec >&- 2>&-; sleep 0.1; exit 3'
#> [exit 3]
$RUN sh -c 'read password < /dev/tty || echo no terminal'
#> no terminal
$RUN sh -c 'cat; exit 3' <&-
#> [exit 3]
echo in | $RUN cat /dev/stdin
#> in
remuda run --pool default --status-file /dev/fd/3 -- echo ran 3>&1 > out | grep -o '"jobStatus":0'; cat out
#> "jobStatus":0
#> ran
mkdir gone; cd gone; rmdir ../gone; $RUN echo here
#> here

## usage mistakes get a hint
echo 'echo hello' > build.sh; chmod +x build.sh
exits 127 '-- sh -c' $RUN 'echo hello'
exits 127 'remuda cp' $RUN ./build.sh
exits 125 '-- <CMD>' remuda run --pool default echo hello
exits 125 1048576 eval '$RUN true $(printf "%0100000d " {1..11})'
A=$'\377' exits 125 'not UTF-8' remuda run --pool default --env A -- true
exits 125 'reserved for the agent' remuda run --pool default --env TMPDIR=/scratch -- true
exits 125 '[a-z]' remuda run --pool Default -- true
#> [exit 0]

## a loop keeps the input that its commands do not read
seq 2 | while read -r n; do $RUN echo $n || echo failed; done | xargs
#> 1 2
seq 2 > list; while read -r n; do $RUN echo $n || echo failed; done < list | xargs
#> 1 2
while read -r n; do remuda run -n --wait 30s -- sh -c "cat; echo $n" || echo failed; done < list | xargs
#> 1 2
# The input is larger than a pipe's buffer.
seq 100000 | { read -r a; $RUN true; read -r b; echo $a $b; }
#> 1 2
# Bash reads the script itself from stdin, which is how CI runners start it.
printf '$RUN true; echo 1\n$RUN true\necho 2\n' | bash | xargs
#> 1 2
# The job reads only part of the input, and the rest stays available.
seq 2 | { $RUN head -c 2; echo -; cat; } | xargs
#> 1 - 2
{ $RUN head -c 2; echo -; cat; } < list | xargs
#> 1 - 2

## a command gets all the input that it reads
seq 1000000 > many; md5sum < many > expected
check() { $RUN "$@" > sum && diff expected sum || echo "$* failed"; }
seq 1000000 | check md5sum
check md5sum < many
{ head -c 10; sleep 1; cat; } < many | check md5sum
seq 1000000 | check sh -c 'sleep 1; md5sum'
yes | $RUN head -n 1
#> y

## a command under nohup outlives its terminal
{ when '[ -e signaled ]'; echo; } | nohup $RUN sh -c 'echo begin; read line; sleep 1; echo end' > out &
when 'grep begin out'; kill -HUP $! || echo 'the command ended early'; touch signaled; wait $! && cat out
#> begin
#> end

## a command in the background does not read the terminal
{ echo typed; when 'grep status seen'; } |
  raw 'set -m; $RUN sh -c "sleep 1; echo end" & wait $! 2> /dev/null; echo status $?' > seen
grep -oE '^(end|status [0-9]+)' seen
#> end
#> status 0

## a job reads lines from the terminal, but leaves keys to a pager
{ echo one line; when 'grep got seen'; } | raw '$RUN head -n 1 | sed "s/^/got /"' > seen; grep -o 'got one line' seen
#> got one line
{ when '[ -e reads ]'; for _ in {1..20}; do printf k; sleep 0.05; done; when '[ -s keys ]'; } |
  raw '$RUN sh -c "while :; do echo y; sleep 0.1; done" |
    { stty -icanon -echo < /dev/tty; read ready; touch reads; head -c 20 < /dev/tty > keys; }' > seen && cat keys
#> kkkkkkkkkkkkkkkkkkkk [no newline]

## application signals are forwarded, such as SIGUSR1 for the progress of dd and SIGQUIT for a Java thread dump
# Background commands in a script ignore SIGQUIT unless job control is enabled.
set -m
for signal in USR1 USR2 QUIT; do
  $RUN sh -c "trap 'echo $signal; exit 5' $signal; echo up; while :; do sleep 0.05; done" > $signal &
  when "grep up $signal"; kill -$signal $!; wait $!; echo $? $(cat $signal)
done
#> 5 up USR1
#> 5 up USR2
#> 5 up QUIT

## Ctrl-C ends a pipeline, although it also reaches the reader
set -m; (trap : INT; $RUN sh -c 'echo up; exec sleep 600' | tee out; echo ${PIPESTATUS[0]} > status) > /dev/null &
when 'grep up out'; kill -INT -- -$!; wait; cat status
#> 130

## a second Ctrl-C skips the grace period of five seconds
$RUN sh -c 'trap "echo first" INT; echo up; while :; do sleep 0.05; done' > out &
when 'grep up out'; kill -INT $!; when 'grep first out'; SECONDS=0; kill -INT $!; wait $!
#> [exit 130]
((SECONDS < 4)) && when_workers available 2

## a suspended run reports its expired lease
remuda run --pool default --wait 30s --ttl 1s -- sh -c 'echo up; sleep 600' > out 2> errors &
when "grep up out || ! kill -0 $!"; kill -STOP $!; when_workers busy 0; kill -CONT $!; wait $!
#> [exit 125]
grep -q lease errors
