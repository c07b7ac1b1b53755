//! Parses the parameters of a `/v2/keys` request from its form body and query string. They are validated in the same
//! order as in etcd.

use std::borrow::Cow;

use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Method, Request};

use super::error::{V2Error, V2Fault};
use super::node::{NodeAction, NodePath};
use crate::base::go_syntax::{invalid_escape, parse_bool};
use crate::state::lease::MAX_TTL;

const FORM: &str = "application/x-www-form-urlencoded";
/// The maximum number of parameters in a request. Fewer than 20 parameters have a meaning.
const MAX_PARAMETERS: usize = 1000;

pub(super) enum KeyRequest {
    Get(NodeGet),
    Wait(NodeWait),
    Change(NodeChange),
}

#[derive(Clone, Copy)]
pub(super) struct NodeGet {
    pub is_recursive: bool,
    pub needs_quorum: bool,
}

#[derive(Clone, Copy)]
pub(super) struct NodeWait {
    pub is_recursive: bool,
    pub is_stream: bool,
    /// The `waitIndex`: the first index to report, or 0 to wait for the next change.
    pub since: u64,
}

pub(super) struct NodeChange {
    pub action: NodeAction,
    /// Whether this is a POST that creates an in-order key: the path is a directory, and the server generates the new
    /// node's name.
    pub is_in_order: bool,
    pub is_dir: bool,
    pub is_recursive: bool,
    pub is_refresh: bool,
    pub omits_nodes: bool,
    pub value: String,
    /// The TTL in seconds.
    pub ttl: Option<i64>,
    pub prev_value: Option<String>,
    /// The `prevIndex` that the node must have, or 0 if any index matches.
    pub prev_index: u64,
}

/// Returns whether the server accepts a key and a form body. Exported for fuzzing.
pub fn is_valid(key: &str, form: &[u8]) -> bool {
    let request = Request::put("/").header(CONTENT_TYPE, FORM).body(()).expect("the request is valid");
    NodePath::parse(key).is_ok() && KeyRequest::parse(&request.into_parts().0, form).is_ok()
}

impl KeyRequest {
    pub fn parse(head: &Parts, body: &[u8]) -> Result<Self, V2Error> {
        let form = Form::parse(head, body)?;
        let prev_index = form.number("prevIndex", V2Fault::IndexNotNumber)?.unwrap_or(0);
        let since = form.number("waitIndex", V2Fault::IndexNotNumber)?.unwrap_or(0);
        let is_recursive = form.flag("recursive")?;
        // Validate `sorted` but ignore its value, because listings are always sorted.
        form.flag("sorted")?;
        let (waits, is_dir) = (form.flag("wait")?, form.flag("dir")?);
        let (needs_quorum, is_stream) = (form.flag("quorum")?, form.flag("stream")?);
        if waits && head.method != Method::GET {
            return Err(V2Fault::InvalidField.of(r#""wait" can only be used with GET requests"#));
        }
        let prev_value = form.get("prevValue").map(str::to_owned);
        if prev_value.as_deref() == Some("") {
            return Err(V2Fault::PrevValueRequired.of(r#""prevValue" cannot be empty"#));
        }
        let (omits_nodes, ttl) = (form.flag("noValueOnSuccess")?, form.ttl()?);
        let (must_exist, is_refresh) =
            (form.optional_flag("prevExist")?, form.optional_flag("refresh")? == Some(true));
        let value = form.get("value").unwrap_or_default().to_owned();
        if is_refresh && !value.is_empty() {
            return Err(V2Fault::RefreshValue.of("A value was provided on a refresh"));
        }
        if is_refresh && ttl.is_none() {
            return Err(V2Fault::RefreshTtlRequired.of("No TTL value set"));
        }
        let compares = prev_index != 0 || prev_value.is_some();
        let action = match head.method {
            // As in etcd, `quorum` overrides `wait`.
            Method::GET if waits && !needs_quorum => {
                return Ok(Self::Wait(NodeWait { is_recursive, is_stream, since }));
            }
            Method::GET | Method::HEAD => return Ok(Self::Get(NodeGet { is_recursive, needs_quorum })),
            Method::DELETE if compares => NodeAction::CompareAndDelete,
            Method::DELETE => NodeAction::Delete,
            Method::POST => NodeAction::Create,
            _ if must_exist == Some(false) => NodeAction::Create,
            _ if compares => NodeAction::CompareAndSwap,
            _ if must_exist == Some(true) => NodeAction::Update,
            _ => NodeAction::Set,
        };
        let (is_in_order, is_refresh) =
            (head.method == Method::POST, is_refresh && action != NodeAction::Create);
        Ok(Self::Change(NodeChange {
            action,
            is_in_order,
            is_dir,
            is_recursive,
            is_refresh,
            omits_nodes,
            value,
            ttl,
            prev_value,
            prev_index,
        }))
    }
}

/// Returns the media type of a request body in lowercase, without parameters such as the charset.
pub(super) fn content_type(head: &Parts) -> String {
    let value = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// The parameters from the body, followed by those from the query string. If a name occurs more than once, the first
/// value is used.
struct Form<'a>(Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl<'a> Form<'a> {
    fn parse(head: &'a Parts, body: &'a [u8]) -> Result<Self, V2Error> {
        let has_form = matches!(head.method, Method::PUT | Method::POST) && content_type(head) == FORM;
        let texts = [if has_form { body } else { &[] }, head.uri.query().unwrap_or_default().as_bytes()];
        texts.into_iter().try_for_each(check_escapes)?;
        let pairs: Vec<_> =
            texts.into_iter().flat_map(form_urlencoded::parse).take(MAX_PARAMETERS + 1).collect();
        if pairs.len() > MAX_PARAMETERS {
            return Err(V2Fault::InvalidForm.of(format!("more than {MAX_PARAMETERS} parameters")));
        }
        Ok(Self(pairs))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_ref())
    }

    fn number(&self, name: &str, fault: V2Fault) -> Result<Option<u64>, V2Error> {
        // Rust's `parse` accepts a leading plus sign, but Go's parser, which etcd uses, does not.
        let parse = |text: &str| text.parse().ok().filter(|_| !text.starts_with('+'));
        let invalid = || fault.of(format!("invalid value for {name:?}"));
        self.get(name).map(|text| parse(text).ok_or_else(invalid)).transpose()
    }

    fn ttl(&self) -> Result<Option<i64>, V2Error> {
        if self.get("ttl") == Some("") {
            return Ok(None);
        }
        let allowed = |ttl| i64::try_from(ttl).ok().filter(|ttl| *ttl <= MAX_TTL);
        let too_long = || V2Fault::InvalidField.of(format!("the TTL must be at most {MAX_TTL} seconds"));
        self.number("ttl", V2Fault::TtlNotNumber)?.map(|ttl| allowed(ttl).ok_or_else(too_long)).transpose()
    }

    fn flag(&self, name: &str) -> Result<bool, V2Error> {
        let parse = |text| {
            parse_bool(text).ok_or_else(|| V2Fault::InvalidField.of(format!("invalid value for {name:?}")))
        };
        self.get(name).map_or(Ok(false), parse)
    }

    /// Parses a boolean parameter, or returns `None` if it is absent. For these parameters, etcd's error message does
    /// not quote the name.
    fn optional_flag(&self, name: &str) -> Result<Option<bool>, V2Error> {
        let parse = |text| {
            parse_bool(text).ok_or_else(|| V2Fault::InvalidField.of(format!("invalid value for {name}")))
        };
        self.get(name).map(parse).transpose()
    }
}

/// Rejects semicolons and invalid percent escapes, as Go's form parser does. `form_urlencoded` would accept them.
fn check_escapes(text: &[u8]) -> Result<(), V2Error> {
    if text.contains(&b';') {
        return Err(V2Fault::InvalidForm.of("invalid semicolon separator in query"));
    }
    match invalid_escape(text) {
        Some(digits) => {
            Err(V2Fault::InvalidForm.of(format!("invalid URL escape \"%{}\"", digits.escape_ascii())))
        }
        None => Ok(()),
    }
}
