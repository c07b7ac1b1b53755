# shellcheck shell=bash
# Compares the output of a command with the manual.

fits() { # fits EXPECTED ACTUAL: `...` matches any text, also several lines
  local pattern
  pattern=$(sed 's/[][\\*?]/\\&/g; s/\.\.\./*/g' <<<"$1")
  # shellcheck disable=SC2053
  [[ $2 == $pattern ]]
}
