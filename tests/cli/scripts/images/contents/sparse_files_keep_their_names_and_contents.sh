# Tests each way in which tar programs store a file with holes.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## one layer for each format
cluster; long=$(printf 'n%.0s' {1..120})
for format in bsdtar gnu 0.0 0.1 1.0; do
  mkdir -p data/$format; truncate -s 300K data/$format/{hole,db,$long}; echo end >> data/$format/$long
  for block in 0 9 20 30 40 50; do echo $block | dd of=data/$format/db bs=4K seek=$block conv=notrunc 2> /dev/null; done
  ln data/$format/{db,link}; echo plain > data/$format/plain; layers+=("@$format.tar")
  case $format in
    bsdtar) bsdtar -cf $format.tar data/$format ;;
    gnu) tar --format=gnu --sparse -cf $format.tar data/$format ;;
    *) tar --format=pax --sparse-version=$format -cf $format.tar data/$format ;;
  esac
done
grep -l GNU.sparse -- *.tar | xargs
#> 0.0.tar 0.1.tar 1.0.tar bsdtar.tar
push ci:1 base "${layers[@]}"; sums='find data -type f | sort | xargs sha256sum'
diff <(in_image $OPEN/ci:1 "cd /; $sums") <(sh -c "$sums")
