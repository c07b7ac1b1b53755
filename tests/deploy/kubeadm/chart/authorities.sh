# shellcheck shell=bash disable=SC2034,SC2154
# The chart 0.4.0 has one CA. An upgrade keeps it, and the steps of the changelog then give the members their own.

mkdir "$work/shared/one-ca"
git -C "$root" archive f974248 deploy | tar --extract --directory "$work/shared/one-ca"
run "helm install store /shared/one-ca/deploy/chart --wait --set image.repository=\$image,image.tag=$tag"
start_writer
manual Upgrade 1 "tag=$tag"
check 3 "the upgrade"
grep --quiet 'share one CA' "$log" || fail "the upgrade does not mention the shared CA"
ask_peer_port store-tls 0
refused 'both CAs' 'helm upgrade store $chart --reuse-values --set tls.peerSecret=store-members'

# The steps are in the notes of the release that introduced the second CA.
page=../CHANGELOG.md notes='[0.5.0] - 2026-12-31'
manual "$notes" 1
for pod in store-{0,1,2}; do wait_for 300 waits_for "$pod" 'changed certificate files are in use'; done
manual "$notes" 2
has_two_cas store-members
kill_pods 1
check 3 "the change of the members' CA"
