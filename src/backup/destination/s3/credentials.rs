//! Guards the ways in which the S3 library gets its credentials.

use std::io;
use std::sync::Arc;

use http::HeaderValue;
use object_store::CredentialProvider;
use object_store::aws::{AwsCredential, AwsCredentialProvider};

use crate::backup::Error;
use crate::config::AwsVariables;

const TOKEN_FILE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";
/// The variables of each source. The library uses the first source that has them all.
const SOURCES: [&[&str]; 4] = [
    &["AWS_ACCESS_KEY_ID"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", TOKEN_FILE],
];
/// Amazon's own tools find credentials by these variables.
const PROFILES: [&str; 3] = ["AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"];

#[derive(PartialEq)]
pub(super) enum CredentialSource {
    /// No variable names a source, so the library asks the machine for its role.
    Machine,
    /// An agent gives credentials for the token in this file.
    TokenFile(String),
    Other,
}

#[derive(Debug)]
struct CheckedTokenFile {
    path: String,
    provider: AwsCredentialProvider,
}

impl CredentialSource {
    /// # Errors
    /// `Settings` if the only named source lacks a variable. The library would silently use the machine's role.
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

    /// The library panics on a token that no HTTP header can hold, and that would stop the member. Tokens are replaced
    /// while it runs, so the file is checked before each use.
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
        // The library itself reports a file that cannot be read.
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
