# shellcheck shell=bash disable=SC2154
# Runs the console blocks of the manual, for the scripts in tests/manual and tests/deploy. Each command must succeed,
# and its output must match the page.
#
# In the expected output, `...` matches any text, and `<NAME>` matches a word. Later commands get that word for their
# `<NAME>`, as a reader would copy it. A test puts the values that a reader would choose into `values`.
# A block that opens with `file=NAME` is saved under that name.
#
# The script that includes this file has included tests/support/members.sh, and defines these functions:
#   execute HOST COMMAND                  sets `output`, and returns the command's exit code
#   may_repeat COMMAND                    whether to try again, because a script is faster than a reader
#   show_logs                             optional: prints what explains a failure

declare -A values
count=0
# The seconds that a command may take. A survivor watches the backup for 70 of them before it continues alone.
limit=150

show_logs() { :; }
report() { echo "$1: $count commands in $SECONDS s, all with the expected output"; }

section() { # section PAGE HEADING: its text, up to the next heading of any level
  awk -v heading="$2" 'sub(/^##+ /, "") { inside = $0 == heading } inside { print; found = 1 } END { exit !found }' \
    "$root/docs/$1.md" || die "$1.md has no section '$2'"
}

fits() { # fits EXPECTED ACTUAL
  local pattern rest=$1 name names=() group=0
  local -A found
  [[ $1 != "$2" && $1 != ... ]] || return 0
  while [[ $rest =~ \<([A-Z_]+)\>(.*) ]]; do names+=("${BASH_REMATCH[1]}") rest=${BASH_REMATCH[2]}; done
  pattern=$(sed -E 's/[[\\.*+?(){|^$]/\\&/g; s/(\\\.){3}/.*/g; s/<[A-Z_]+>/([[:alnum:]:-]+)/g' <<<"$1")
  [[ $2 =~ ^$pattern$ ]] || return 1
  for name in "${names[@]}"; do
    group=$((group + 1))
    # A name that occurs twice stands for the same word.
    [[ ${found[$name]:=${BASH_REMATCH[group]}} == "${BASH_REMATCH[group]}" ]] || return 1
    values[$name]=${found[$name]}
  done
}

# run HOSTS COMMAND [EXPECTED]: HOSTS is a prompt, such as `abc`. An empty one is the reader's own machine.
run() {
  local host hosts=admin command=$2 deadline status output
  [[ -z $1 ]] || hosts="${1:0:1} ${1:1:1} ${1:2:1} ${1:3}"
  while [[ $command =~ \<([A-Z_]+)\> ]]; do
    [[ -n ${values[${BASH_REMATCH[1]}]:-} ]] || die "${BASH_REMATCH[0]} has no value in: $2"
    command=${command//"${BASH_REMATCH[0]}"/${values[${BASH_REMATCH[1]}]}}
  done
  for host in $hosts; do
    count=$((count + 1)) deadline=$((SECONDS + limit))
    while :; do
      status=0
      execute "$host" "$command" || status=$?
      [[ $output != *'"warn"'* ]] || output=$(sed '/^{"level":"warn"/d' <<<"$output")
      if ((status == 0)) && fits "${3:-}" "$output"; then break; fi
      if ! may_repeat "$command" || ((SECONDS > deadline)); then
        die "$(printf 'after %d s: %s$ %s\n--- expected\n%s\n--- output, with exit code %d\n%s\n' \
          "$SECONDS" "$host" "$command" "${3:-}" "$status" "$output"; show_logs)"
      fi
      sleep 0.5
    done
    [[ -z ${DECKLOG_TRANSCRIPT:-} ]] || printf '[%d s] %s$ %s\n%s\n' "$SECONDS" "$host" "$command" "$output"
  done
}

run_blocks() { # run_blocks TEXT
  local line indent='' block='' prompt='' command='' text='' before=$count
  while IFS= read -r line; do
    line=${line#"$indent"}
    if [[ -z $block ]]; then
      [[ ! $line =~ ^\ *[a-f]*\$\  ]] || die "this command is in no console block: $line"
      [[ ! $line =~ ^(\ *)\`\`\`(console|.*\ file=.*)$ ]] || indent=${BASH_REMATCH[1]} block=${BASH_REMATCH[2]}
    elif [[ $line == '```' || $line =~ ^[a-f]*\$\  ]]; then
      [[ $block == console ]] || run '' "printf %s ${text@Q} >${block#*file=}"
      [[ -z $command ]] || run "$prompt" "$command" "${text%$'\n'}"
      prompt=${line%%\$*} command=${line#*$ } text=''
      [[ $line != '```' ]] || indent='' block='' command=''
    elif [[ $line == '> '* ]]; then
      command+=$'\n'${line#> }
    else
      text+=$line$'\n'
    fi
  done <<<"$1"
  ((count > before)) || die "there are no commands in: $1"
}
