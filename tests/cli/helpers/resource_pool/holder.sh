# A holder that writes to its resource, and takes a second to stop after SIGTERM.
log() { echo "$1 $REMUDA_EPOCH" >> "$REMUDA_ANNOTATION_FILE"; }
trap 'sleep 1; log stopped; exit' TERM
for _ in $(seq 300); do log write; sleep 0.2; done
