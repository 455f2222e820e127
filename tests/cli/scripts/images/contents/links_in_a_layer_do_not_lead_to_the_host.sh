# Tests that a layer cannot reach anything outside its image.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## symlinks, hard links, whiteouts and parent directories
cluster; mkdir ~/canary; echo intact > ~/canary/file; before=$(ls -lR --full-time ~/canary)
push bad:1 base "symlink out $HOME/canary; file out/file changed; file out/new x" \
  "symlink up ../../../../../../..$HOME/canary; file up/.wh.file"
in_image $OPEN/bad:1 'echo ran'
#> ran
number=1
for layer in 'file ../escape x' 'file etc/.wh...' 'file etc/.wh..' 'hardlink mine '{"$HOME/canary/file",../../x}; do
  push bad:$((++number)) "dir etc; $layer"; refused $OPEN/bad:$number
done | uniq -c
#>       5 125 IMAGE_INVALID
[ "$before" = "$(ls -lR --full-time ~/canary)" ] && cat ~/canary/file
#> intact
