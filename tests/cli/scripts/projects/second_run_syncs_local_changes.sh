# Tests changes between two runs, with cases from the bug reports against other tools in parentheses.
#: dev --workers 1

## deleted and renamed (skypilot-org/skypilot#8096)
echo out/ > .gitignore; touch old gone; commit; remuda run . -- sh -c 'mkdir out; touch out/cache stray'
rm gone; git mv old renamed; remuda run . -- find . -type f | sort | xargs
#> remuda: the job starts in an empty directory, because gone was removed
#> ./.gitignore ./README ./renamed

## the files of an interrupted upload are removed once they are ignored
echo secret > a.key; touch b.c; head -c 4M /dev/urandom > z.bin; truncate -s 1G z.bin
remuda run . -- true > /dev/null 2>&1 & upload=$!
when "find ~/dev -name z.bin | grep . || ! kill -0 $upload"; kill $upload; wait $upload
printf 'a.key\nz.bin\n' >> .gitignore; remuda run . -- ls -m 2> /dev/null; rm z.bin
#> README, b.c

## a directory becomes a file, and a directory again (skypilot-org/skypilot#5056)
mkdir x; touch x/f; commit; remuda run . -- touch x/by-job; rm -r x; echo file > x; remuda run . -- cat x
#> remuda: the job starts in an empty directory, because x/f was removed
#> file
rm x; mkdir x; echo back > x/g; remuda run . -- cat x/g
#> remuda: the job starts in an empty directory, because x was removed
#> back

## a directory becomes a link to another (syncthing/syncthing#2571)
mkdir A B; touch A/a B/a B/b; commit; remuda run . -- true
rm -r A; ln -s B A; remuda run . -- sh -c 'readlink A; ls -m B'
#> remuda: the job starts in an empty directory, because A/a was removed
#> B
#> a, b

## the same size and time (moby/buildkit#2592)
for text in AAA BBB BBB; do
  echo $text > f; touch -t 202001010000 f; remuda run . -- sh -c 'cat f; cp -p f g; echo JOB > f; touch -r g f'
done | xargs
#> AAA BBB BBB

## a file that grows meanwhile (mholt/archiver#387)
head -c 20M /dev/zero > log; while :; do echo x >> log; done & remuda run . -- true 2> /dev/null
#> [exit 0]
kill $!; wait; remuda run . -- cat log | cmp - log

## a log of the job's output in the project
for _ in 1 2; do remuda run . -- sh -c 'cat README; seq 99999 >&2' 2>&1 | tee build.log | sed -n 1p; done
#> x
#> x

## a job has made its directories inaccessible
mkdir d; echo 1 > d/f; remuda run . -- chmod 0 d/f d; echo 2 > d/f; remuda run . -- cat d/f
#> 2
