//! Determines where `object_store` will get its AWS credentials, and rejects settings that it would silently ignore or
//! panic on.

use std::io;
use std::sync::Arc;

use http::HeaderValue;
use object_store::CredentialProvider;
use object_store::aws::{AwsCredential, AwsCredentialProvider};

use crate::backup::Error;
use crate::config::AwsVariables;

const TOKEN_FILE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";
/// The environment variables that each credential source requires. `object_store` uses the first source whose variables
/// are all set.
const SOURCES: [&[&str]; 4] = [
    &["AWS_ACCESS_KEY_ID"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", TOKEN_FILE],
];
/// Variables through which AWS's own tools find credentials. Decklog ignores them, and warns if they are set.
const PROFILES: [&str; 3] = ["AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"];

#[derive(PartialEq)]
pub(super) enum CredentialSource {
    /// No `AWS_*` environment variable selects a credential source, so `object_store` uses the machine's IAM role.
    Machine,
    /// A container credential agent provides credentials in exchange for the token in this file.
    TokenFile(String),
    Other,
}

#[derive(Debug)]
struct CheckedTokenFile {
    path: String,
    provider: AwsCredentialProvider,
}

impl CredentialSource {
    /// Determines the credential source from the `AWS_*` variables.
    ///
    /// # Errors
    /// `Settings` if no source is fully configured but one is partly configured. `object_store` would silently use the
    /// machine's IAM role instead.
    pub fn of(variables: &AwsVariables) -> Result<Self, Error> {
        let is_set = |name: &&str| variables.0.contains_key(*name);
        for name in PROFILES.into_iter().filter(is_set) {
            tracing::warn!("{name} has no effect: Decklog does not read AWS profiles");
        }
        if is_set(&"AWS_EC2_METADATA_SERVICE_ENDPOINT") {
            tracing::warn!("AWS_EC2_METADATA_SERVICE_ENDPOINT has no effect: use AWS_METADATA_ENDPOINT");
        }
        if is_set(&"AWS_ROLE_ARN") && !is_set(&"AWS_WEB_IDENTITY_TOKEN_FILE") {
            tracing::warn!("AWS_ROLE_ARN has no effect: it needs AWS_WEB_IDENTITY_TOKEN_FILE");
        }
        match SOURCES.into_iter().find(|names| names.iter().all(is_set)) {
            Some([_, TOKEN_FILE]) => Ok(Self::TokenFile(variables.0[TOKEN_FILE].clone())),
            Some(_) => Ok(Self::Other),
            None => match SOURCES.into_iter().find(|names| is_set(&names[0])) {
                Some([given, missing]) => Err(Error::Settings(format!(
                    "{given} needs {missing}; set both, or neither to use this machine's IAM role"
                ))),
                _ => Ok(Self::Machine),
            },
        }
    }

    /// Wraps `provider` so that the token file, if there is one, is validated before each use. `object_store` panics on
    /// a token that is not a valid HTTP header value, which would stop the member. One check at startup is not enough,
    /// because tokens are rotated while the member runs.
    pub fn guard(&self, provider: AwsCredentialProvider) -> AwsCredentialProvider {
        match self {
            Self::TokenFile(path) => Arc::new(CheckedTokenFile { path: path.clone(), provider }),
            Self::Machine | Self::Other => provider,
        }
    }
}

#[async_trait::async_trait]
impl CredentialProvider for CheckedTokenFile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        // An unreadable token file is left for `object_store` to report.
        if std::fs::read(&self.path).is_ok_and(|token| HeaderValue::from_bytes(&token).is_err()) {
            let reason =
                format!("{TOKEN_FILE} {} has a line break or a control character: remove it", self.path);
            return Err(object_store::Error::Generic {
                store: "S3",
                source: io::Error::other(reason).into(),
            });
        }
        self.provider.get_credential().await
    }
}
