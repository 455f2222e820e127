# status_line OPTION...: starts a `remuda run` that has to wait, presses Ctrl-C once it says so, and prints that line.
status_line() {
  : > seen
  (when 'grep waiting seen' && printf '\3') | raw "remuda run $* -- echo ran" > seen
  tr '\r' '\n' < seen | sed 's/\x1b\[K//; s/\^C//' | grep . | sort -u
}
