# Tests `-t`, which gives the command of `remuda run` or `remuda exec` a terminal.
#: dev --workers 1

## a line appears while the job runs, keys reach the job, and results are fetched
# `sed` holds its output back until it exits, unless it writes to a terminal.
echo '(echo early; read word < /dev/tty; echo $word > out) | sed s/a/A/; stty size; exit 3' > job.sh
(when 'grep eArly ../seen'; printf 'typed\r'; when 'grep restored ../seen') |
  raw 'stty cols 99 rows 33; mode=$(stty -g); remuda run -t . --fetch out -- sh job.sh; echo status $?
    [ $mode = $(stty -g) ] && echo restored' > ../seen
tr -d '\r' < ../seen | grep -v w-1:
#> eArly
#> typed
#> 33 99
#> status 3
#> restored
cat out
#> typed

## Ctrl-C stops the job and the script around it, and nothing is fetched
(when 'grep up ../seen'; printf '\3'; when '! remuda jobs | grep running') |
  raw 'remuda run -t . --job stopped --fetch out -- sh -c "touch out; echo up; exec sleep 600"; touch next' > ../seen
ls
#> README

## without a local terminal
remuda run -- test -t 1
#> [exit 1]
remuda run -nt -e TERM=vt100 -- sh -c 'cat; test -t 1 && echo $TERM >&2' | cat -v
#> vt100^M
echo in | remuda run -it -- sh -c 'echo got $(cat)' | tail -n 1 | cat -v
#> got in^M

## nothing waits for a pager, or for the rest of the last line
remuda run -nt -- printenv PAGER | cat -v; remuda run -nt -e PAGER=less -- printenv PAGER | cat -v
#> cat^M
#> less^M
printf abc | remuda run -t -- timeout --foreground 20 wc -c | cat -v
#> 3^M

## piped input arrives unchanged, and a prompt does not wait for keys
{ head -c 10000 /dev/zero | tr '\0' a; printf '\3\4\r\177\n'; } > data
job='test -t 1 && ! read -r key < /dev/tty && cksum'
for sum in "$(head data | remuda run -t -- sh -c "$job")" "$(remuda run -t -- sh -c "$job" < data)"; do
  [ "$sum" = "$(cksum < data)"$'\r' ] && echo same
done
#> same
#> same

## a password stays hidden although the output is redirected
echo 'read -r name; echo ready; sleep 0.2; read -rs word; echo "got ${#word}"; read -r last; stty -echo; sleep 0.3' > job.sh
echoes() { stty -F "$(< ../tty)" -a | grep -q ' echo '; }
(when 'test -s ../tty'; echo name; when 'grep ready ../output && ! echoes'; echo secret; when 'grep got ../output && echoes'
  echo last; when 'grep restored ../seen') |
  raw 'tty > ../tty; mode=$(stty -g); remuda run -t . -- bash job.sh 2>&1 | cat > ../output
    [ $mode = $(stty -g) ] && echo restored' > ../seen
tr -d '\r' < ../seen; grep -o 'got 6\|secret' ../output
#> name
#> last
#> restored
#> got 6

## stored output keeps the character after invalid UTF-8 in a terminal
remuda run --job latin -- printf '\3511 failed\n' > /dev/null; typed 'remuda logs latin' | grep -c '�1 failed'
#> 1

## exec
set -o pipefail; remuda acquire -- remuda exec -it . -- sh -c 'test -t 0 && cat README; exit 4' | cat -v
#> x^M
#> [exit 4]

## a command that does not exist
remuda run -t -- nosuch 2> /dev/null
#> nosuch: No such file{}
#> [exit 127]

## a detached job
remuda run -dt -- true 2>&1 | grep -c 'cannot be used with'
#> 1
