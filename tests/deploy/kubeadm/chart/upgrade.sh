# shellcheck shell=bash disable=SC2034,SC2154
# Chart and program of 0.3.0 are upgraded under writes, and rolled back.

add_release f7bf632 0.3.0
manual Install 1 "chart=$released"
start_writer
check 3 "the released chart"
refused 'start empty' 'helm upgrade store $chart --reuse-values --set fullnameOverride=other'
refused 'both CAs' 'helm upgrade store $chart --reuse-values --set tls.existingSecret=mine'
run 'helm upgrade store $chart --reuse-values --dry-run=server'

manual Upgrade 1 "tag=$tag"
check 3 "the upgrade"
all_run "$tag"

run 'helm rollback store --wait'
check 3 "the rollback to the released chart"
all_run 0.3.0
