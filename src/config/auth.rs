//! Reads the flags for authentication tokens and passwords.

use std::time::Duration;

use super::signing::{SIGNING_METHODS, SigningMethod};
use super::values::Values;
use super::{Error, NamedFile, duration};

/// The costs that bcrypt accepts. As in etcd, any other `--bcrypt-cost` falls back to the default.
const COSTS: std::ops::RangeInclusive<u64> = 4..=31;
const DEFAULT_COST: u32 = 10;
/// How long a token is valid by default.
const DEFAULT_TTL: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
pub struct AuthConfig {
    pub tokens: TokenConfig,
    pub bcrypt_cost: u32,
}

/// The kind of authentication token that a client gets when it logs in.
#[derive(Clone, Debug)]
pub enum TokenConfig {
    /// etcd's simple token, which expires after it has been unused for `ttl`.
    Simple {
        ttl: Duration,
    },
    Jwt(JwtConfig),
}

#[derive(Clone, Debug)]
pub struct JwtConfig {
    pub method: SigningMethod,
    pub public: Option<NamedFile>,
    pub private: Option<NamedFile>,
    pub ttl: Duration,
}

/// # Errors
/// See `Error`.
pub fn build(values: &mut Values) -> Result<AuthConfig, Error> {
    let cost = values.unsigned("bcrypt-cost");
    let bcrypt_cost = match u32::try_from(cost) {
        Ok(known) if COSTS.contains(&cost) => known,
        _ => {
            let setting = values.setting("bcrypt-cost");
            values
                .warnings
                .push(format!("{setting}={cost} is outside the range 4 to 31: using {DEFAULT_COST}"));
            DEFAULT_COST
        }
    };
    Ok(AuthConfig { tokens: tokens(values)?, bcrypt_cost })
}

pub(super) fn root_password_file(values: &Values) -> Option<NamedFile> {
    const FLAG: &str = "initial-root-password-file";
    let path = values.text(FLAG);
    (!path.is_empty()).then(|| NamedFile { path: path.into(), setting: values.setting(FLAG) })
}

fn tokens(values: &Values) -> Result<TokenConfig, Error> {
    let flag = "auth-token";
    let mut words = values.text(flag).split(',').map(str::trim);
    match words.next() {
        Some("simple") => {
            // As in etcd, 0 means the default.
            let ttl = Duration::from_secs(values.unsigned("auth-token-ttl"));
            return Ok(TokenConfig::Simple { ttl: if ttl.is_zero() { DEFAULT_TTL } else { ttl } });
        }
        Some("jwt") => {}
        _ => {
            return Err(values.invalid(
                flag,
                "it must be simple, or jwt with options: jwt,sign-method=RS256,priv-key=FILE",
            ));
        }
    }
    let (mut method, mut public, mut private, mut ttl) = (None, None, None, DEFAULT_TTL);
    for word in words {
        let Some((option, value)) = word.split_once('=') else {
            return Err(values.invalid(flag, format!("{word:?} is not an option: use name=value")));
        };
        let file = || Some(NamedFile { path: value.into(), setting: values.setting(flag) });
        match option {
            "sign-method" => method = SIGNING_METHODS.into_iter().find(|known| known.name == value),
            // Deployment templates leave unused options empty, so an empty value counts as unset.
            "pub-key" | "priv-key" | "ttl" if value.is_empty() => {}
            "pub-key" => public = file(),
            "priv-key" => private = file(),
            "ttl" => {
                ttl = duration::parse(value).filter(|ttl| !ttl.is_zero()).ok_or_else(|| {
                    values.invalid(flag, format!("ttl={value} is not valid: use a duration such as 10m"))
                })?;
            }
            _ => {
                return Err(values.invalid(
                    flag,
                    format!("jwt has no option {option:?}: use sign-method, pub-key, priv-key or ttl"),
                ));
            }
        }
    }
    let Some(method) = method else {
        let known: Vec<_> = SIGNING_METHODS.iter().map(|method| method.name).collect();
        return Err(values.invalid(flag, format!("jwt needs a sign-method: one of {}", known.join(", "))));
    };
    Ok(TokenConfig::Jwt(JwtConfig { method, public, private, ttl }))
}
