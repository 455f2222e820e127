# Counts the tests in the output of one Rust test executable (with --show-output), of pytest, or in nextest's JUnit report.
#
# Rust tests cannot skip themselves, so they print "skipped: REASON" and pass. Such a test counts as skipped here, even if it left
# out only a part. The variables `counts` and `reasons` name the files to append to, and `name` labels the output.

# Returns the number before `word` in the current line.
function number_before(word) {
  return match($0, "[0-9]+ " word) ? substr($0, RSTART, RLENGTH) + 0 : 0
}

/^---- .* stdout ----$/ { in_passed_test = !in_failures; is_counted = 0 }
/^successes:$/ { in_failures = 0 }
/^failures:$/ { in_failures = 1 }
/^ *<testcase / { is_junit = 1; passed++; in_passed_test = 1; is_counted = 0 }
/^ *<(failure|error)[ >\/]/ { passed--; failed++; in_passed_test = 0 }
{ sub(/^ *<system-(out|err)>/, "") }

# `remuda backup restore` prints the same prefix, followed by a path.
/^skipped: [^\/]/ {
  print name ": " substr($0, 10) >> reasons
  if (in_passed_test && !is_counted) { not_passed++; is_counted = 1 }
  else if (!in_passed_test && !in_failures && !failed) skipped++
}
/^SKIPPED / { print name ": " substr($0, 9) >> reasons }

# Only the last summary counts, because a test may run its own executable. A JUnit report contains one for each test.
!is_junit && (/^test result: / || /^[0-9]+ (passed|failed|skipped|error).* in [0-9.]+s/) {
  passed = number_before("passed")
  failed = number_before("failed") + number_before("error")
  skipped_in_summary = number_before("skipped")
}

END {
  passed -= not_passed
  skipped += not_passed + skipped_in_summary
  printf "%d passed\n%d failed\n%d skipped\n", passed, failed, skipped >> counts
  printf "%s: %d passed, %d failed, %d skipped\n", name, passed, failed, skipped
}
