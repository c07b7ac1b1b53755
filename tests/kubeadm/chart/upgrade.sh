# shellcheck shell=bash disable=SC2034,SC2154
# Chart and program of 0.3.0 are upgraded under writes, and rolled back.

commit=f7bf632
mkdir "$work/shared/$namespace"
git -C "$root" archive "$commit" deploy | tar --extract --directory "$work/shared/$namespace"
xz --decompress <"${DECKLOG_RELEASED:-$peers/released}/$commit/decklog.xz" >"$work/released"
chmod +x "$work/released"
add_image decklog:0.3.0 "$work/released"
all_run() { [[ $(of_pods '.spec.containers[0].image' | xargs -n 1 | sort -u) == "$name/decklog:$1" ]] || fail "not all run $1"; }

manual Install 1 "chart=/shared/$namespace/deploy/chart"
start_writer
check 3 "the released chart"
refused 'start empty' 'helm upgrade store $chart --reuse-values --set fullnameOverride=other'
refused 'both CAs' 'helm upgrade store $chart --reuse-values --set tls.existingSecret=mine'
run 'helm upgrade store $chart --reuse-values --dry-run=server'

tag=$(sed -n 's/^appVersion: //p' "$root/deploy/chart/Chart.yaml")
manual Upgrade 1 "tag=$tag"
check 3 "the upgrade"
all_run "$tag"

run 'helm rollback store --wait'
check 3 "the rollback to the released chart"
all_run 0.3.0
