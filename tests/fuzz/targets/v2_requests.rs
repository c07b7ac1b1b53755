//! The key and the form of a request to the v2 API.

use decklog::internal::api::is_valid_v2_request;

pub fn seeds() -> Vec<Vec<u8>> {
    vec![b"/a/_b/<next>value=a%20b+c&ttl=5&prevIndex=7&prevValue=x&prevExist=true&dir=F&refresh=0".to_vec()]
}

pub fn run(input: &[u8]) -> bool {
    let [key, form] = super::parts(input)[..] else { return false };
    is_valid_v2_request(&String::from_utf8_lossy(key), form)
}
