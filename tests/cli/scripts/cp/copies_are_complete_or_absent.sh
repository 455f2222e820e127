# Tests copying files to and from a leased worker with `remuda cp`.
#: use basics
#: dev --workers 1
#: env REMUDA_LEASE=~/lease.json TZ=UTC
#: setup remuda acquire --pool default --job build --wait 30s --ttl 10m
remote() { remuda exec -n -- sh -c "$1"; }
echo a > a.xml; echo b > b.xml

## directories keep their modes and the order of their times, under a new name and inside an existing directory
mkdir -p src/{deep,locked,'.two words'} back; echo main > src/main; chmod 750 src/main; ln -s main src/link
head -c 3000000 /dev/urandom > src/deep/large; touch -d 2001-02-03 src/deep/large
echo x > src/locked/x; chmod 555 src/locked
remuda cp -r src :new; remuda cp src w-1:; remuda cp src/. default/w-1:new; remote 'diff -r new src && ls -A'
#> new
#> src
list() { (cd "$1"; find . -mindepth 1 -printf '%p %M %l\n' | sort; ls -t main deep/large; cat main deep/large | cksum); }
remuda cp :src back; remuda cp :new/ again; for copy in back/src again; do diff <(list src) <(list $copy); done
chmod -R u+w .

## files replace files
echo 1 > -f; echo 2 > a:b; remuda cp -- -f :; remuda cp ./a:b :-f; remuda cp :-f fetched; cat fetched
#> 2
remuda cp :src/link .; cat link
#> main
mkdir back; echo 3 > 'c\101'; remuda cp 'c\101' :; remuda cp ':c\101' back; cat 'back/c\101'
#> 3
remote 'rm -r -- -f; chmod -R u+w *; rm -r *; ls -A'

## symlinks and pipes are written through
remote 'mkdir d; echo old > d/rc; ln -s d/rc rc'; remuda cp a.xml :rc; remote '[ -L rc ] && cat d/rc; rm -r rc d'
#> a
# The case uses a stand-in for /dev/stdout, so that a failure cannot destroy the real one.
mkdir dotfiles; echo old > dotfiles/rc; ln -s dotfiles/rc rc; ln -s /proc/self/fd/1 stdout
mkfifo pipe; cat pipe > piped &
remuda cp a.xml :; remuda cp :a.xml rc; remuda cp :a.xml stdout > shown; remuda cp :a.xml pipe; wait; remote 'rm a.xml'
[ -L rc ] && [ -L stdout ] && [ -p pipe ] && cat dotfiles/rc shown piped | xargs
#> a a a

## no symlink leads out of the destination
mkdir -p escape/{a,b/up,dest}; cd escape; ln -s .. a/up; echo theirs > b/up/notes; echo mine > notes
remuda cp . :escape; remuda cp :escape/a/. dest; exits 1 'is a link to' remuda cp :escape/b/. dest; cat notes
#> mine
remuda cp a/. :escape/dest; exits 1 'is a link to' remuda cp b/. :escape/dest; remote 'cat escape/notes; rm -r escape'
#> mine

## a large file replaces another
head -c 9000000 /dev/urandom > big; chmod 640 big
remuda cp a.xml :big; remuda cp big :; remuda cp :big back; cmp big back && stat -c %a back
#> 640
remote 'ls -A; rm big'
#> big

## a trailing slash means that the destination is a directory
for name in a b; do remuda cp $name.xml :reports/; remuda cp :reports/$name.xml got/; done
remote 'ls -m reports; rm -r reports'; ls -m got
#> a.xml, b.xml
#> a.xml, b.xml

## several source files, and quoted patterns
mkdir got; touch 'b*'; remuda cp a.xml b.xml :; remuda cp 'b*' :; remuda cp ':b*' one; remuda cp ':?.xml' ':b*' got
[ -f one ] && ls -m got
#> a.xml, b*, b.xml
exits 1 'cannot copy several files to new, which is not a directory' remuda cp ':*.xml' new; remote 'rm *'

## file names with a colon, a tilde or invalid UTF-8
mkdir reports; echo 1 > reports/10:11.xml
remuda cp reports/10:11.xml :; remuda cp :10:11.xml reports/10:12; cat reports/10:12
#> 1
remuda cp a.xml :~/n; remote 'cat ~/n; rm ~/n'; remuda cp ':~/../home' got; ls got
#> a
echo 2 > $'caf\351'; remuda cp $'caf\351' :; remuda cp $':caf\351' latin; cat latin
#> 2
remuda exec -n -- cat $'caf\351'; remote 'rm *'
#> 2

## pipes as the source and as the destination
remuda cp <(echo conf) :conf; remuda cp :conf -
#> conf
echo more | remuda cp - :more; remuda cp :more /dev/stdout | cat
#> more
{ echo first; remuda cp :conf -; } > log; cat log; remote 'rm *'
#> first
#> conf

## a sparse file stays sparse, and gets the present time
truncate -s 20G disk; touch -d '2001-02-03 10:00:00.98' disk; touch built; remuda cp disk :; remuda cp :disk got
remote 'stat -c %b disk; rm *'
#> 0
stat -c '%s %b' got; ls -tm built got
#> 21474836480 0
#> got, built

## a writable file in a read-only directory
remote 'mkdir d; touch d/f; chmod 555 d'; remuda cp a.xml :d/f; remuda cp b.xml :d/f
remote 'cat d/f; ls -A d; chmod 755 d; rm -r d'
#> b
#> f
exits 1 'No such file' remuda cp a.xml :no/f

## a log that grows during the copy does not keep the other files from being copied
remote 'mkdir out; touch out/a out/b; head -c 30000000 /dev/zero > out/log'
remuda exec -n --id writer -- sh -c 'while [ -e out/a ]; do echo x; done >> out/log' &
when "remote 'test \$(stat -c %s out/log) -gt 30000000'"; exits 0 'changed while it was copied' remuda cp :out got
remote 'rm out/a'; wait; remote 'rm -r out'; ls -m got
#> a, b, log

## two source files with the same name
mkdir 1 2; echo 1 > 1/x; echo 2 > 2/x
exits 1 'x: another file in this copy has the same name' remuda cp 1/x 2/x :; remote 'cat x; rm x'
#> 1

## files whose reported size does not match their contents
for file in /proc/version /sys/devices/system/cpu/possible; do
  remuda cp :$file got; cmp got $file; remuda cp $file :got; remote "cmp got $file"
done
remote 'rm got'
#> [exit 0]

## a copy needs disk space for only one instance of the file
remote 'mkdir d; head -c 4000000 /dev/urandom > d/big'; mkdir small; copy='remuda cp :d/. small && wc -c small/big'
# Without permission to mount, the case uses the normal disk.
if unshare -m true 2> /dev/null; then unshare -m sh -c "mount -t tmpfs -o size=6m tmpfs small && $copy"
else eval "$copy"; fi
#> 4000000 small/big
remote 'rm -r d'

## an empty path does not mean the working directory
exits 1 'no file or folder' remuda cp '' :; remote 'ls -A'
#> [exit 0]

## many small files are copied quickly into an existing directory
mkdir many; touch many/{1..5000}; remuda cp many :; remuda cp many :; remuda cp many/. :; remuda cp :many .
remote 'ls | wc -l; ls many | wc -l; rm -r *'
#> 5001
#> 5000
find many -mindepth 1 | wc -l
#> 5000

## failed and interrupted copies leave no partial file on either side
mkdir src back; mv a.xml src
exits 1 'no file or folder nosuch' remuda cp nosuch :
exits 1 'no file or folder nosuch' remuda cp :nosuch .
exits 1 'No such file' remuda cp src :no/such/folder
exits 1 'No such file' remuda cp :/etc/passwd no/such/folder
exits 2 WORKER:PATH remuda cp src back
exits 2 WORKER:PATH remuda cp w-1:a w-1:b
exits 2 'not of w-9' remuda cp src w-9:
mkfifo input; env --default-signal=INT remuda cp - :endless <> input 2> /dev/null &
when "remote 'ls -A' | grep -F .remuda-"; kill -INT $!; wait $!
#> [exit 130]
when "remote '! ls -A | grep .'"; find ~/tmp.* -name '*remuda-*'
