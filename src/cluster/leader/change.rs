//! Checks the membership changes that clients and other members request.

use tonic::Status;

use crate::base::etcd_url::etcd_can_parse;
use crate::client_error::ClientError;
use crate::config::Url;
use crate::state::members::size;
use crate::wire::etcdserverpb as pb;
use crate::wire::log::member_change::Kind as Change;

/// Validates and normalizes a member's peer URLs, by the same rules as the URLs in command-line flags.
///
/// # Errors
/// `MemberBadURLs`.
pub fn peer_urls(urls: Vec<String>) -> Result<Vec<String>, Status> {
    let parsed = urls.iter().map(|url| Url::parse(url)).collect::<Result<Vec<_>, _>>();
    let urls = parsed.map_err(|error| {
        tracing::debug!(%error, "invalid peer URL");
        ClientError::MemberBadURLs
    })?;
    if urls.is_empty() {
        return Err(ClientError::MemberBadURLs.into());
    }
    Ok(urls.iter().map(ToString::to_string).collect())
}

/// Validates a membership change, and keeps only the fields that may be written to the raft log. The name is dropped,
/// because a member publishes its own name once it has started.
///
/// # Errors
/// `MemberBadURLs`; `MemberNotFound` when adding a member with ID 0.
pub fn validated(change: Change) -> Result<Change, Status> {
    if let Some(size) = size::size_in_change(&change) {
        return Ok(size::resize_change(Some(size)).kind.expect("the change has a kind"));
    }
    Ok(match change {
        Change::Add(member) if member.id == 0 => return Err(ClientError::MemberNotFound.into()),
        Change::Add(pb::Member { id, peer_ur_ls, is_learner, .. }) => {
            let peer_ur_ls = peer_urls(peer_ur_ls)?;
            Change::Add(pb::Member { id, peer_ur_ls, is_learner, ..pb::Member::default() })
        }
        Change::Update(pb::Member { id, peer_ur_ls, .. }) => {
            let peer_ur_ls = peer_urls(peer_ur_ls)?;
            Change::Update(pb::Member { id, peer_ur_ls, ..pb::Member::default() })
        }
        Change::Remove(_) | Change::Promote(_) | Change::Mixed(_) => change,
    })
}

/// Checks that etcd can parse the peer URLs in a change. In a mixed etcd/Decklog cluster, other URLs would harm the
/// etcd members.
///
/// # Errors
/// `MemberBadURLs`.
pub(super) fn check_for_etcd(change: &Change) -> Result<(), ClientError> {
    let (Change::Add(member) | Change::Update(member)) = change else { return Ok(()) };
    let is_valid = member.peer_ur_ls.iter().all(|url| etcd_can_parse(url));
    if is_valid { Ok(()) } else { Err(ClientError::MemberBadURLs) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An invalid change from another member could prevent all members from starting or joining.
    #[test]
    fn changes_from_other_members_follow_the_rules_for_clients() {
        let member = |id, url: &str| pb::Member {
            id,
            name: "started".to_owned(),
            peer_ur_ls: vec![url.to_owned()],
            ..Default::default()
        };
        let kept = pb::Member { name: String::new(), ..member(7, "http://a:1") };
        let outcome = |change| validated(change).map_err(|status| status.message().to_owned());
        assert_eq!(outcome(Change::Add(member(7, " HTTP://a:1"))), Ok(Change::Add(kept.clone())));
        assert_eq!(outcome(Change::Update(member(7, "http://a:1 "))), Ok(Change::Update(kept)));
        let no_member = Change::Add(member(0, "http://a:1"));
        assert_eq!(outcome(no_member), Err(ClientError::MemberNotFound.text().to_owned()));
        let bad = ClientError::MemberBadURLs.text();
        for url in ["", "a:1", "http://a", "http://a:1/path", "http://a b:1", "http://a:1:2", "http://a:+1"] {
            for change in [Change::Add(member(7, url)), Change::Update(member(7, url))] {
                assert_eq!(outcome(change), Err(bad.to_owned()), "{url}");
            }
        }
        for url in ["https://a:1", "unix://a:1"] {
            assert_eq!(outcome(Change::Add(member(7, url))).map(drop), Ok(()), "{url}");
        }
        let none = pb::Member { peer_ur_ls: Vec::new(), ..member(7, "") };
        assert_eq!(outcome(Change::Add(none)), Err(bad.to_owned()));
    }
}
