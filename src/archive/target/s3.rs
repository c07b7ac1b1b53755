//! A backup in a bucket of S3. The library signs requests and gets credentials. Its requests take this program's own
//! connections, so they follow the same rules of TLS as all others.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{Request, Uri};
use http_body_util::BodyExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};

use super::block_on;
use crate::archive::object::MAX_OBJECT_BYTES;
use crate::archive::{Error, ObjectFlaw};
use crate::config::{AwsVariables, NamedFile, Setting, TlsConfig};
use crate::net::{HttpConnection, Target, Tls};

const REQUEST_LIMIT: Duration = Duration::from_secs(60);
/// The uploader tries again by itself, and a person does not want to wait for a wrong address.
const RETRIES: usize = 3;
/// Each of these variables chooses a source of credentials. Without any, the library asks the machine for its role.
const CREDENTIALS: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];
const NO_CREDENTIALS: &str =
    "; unless this machine has a role, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

/// The methods are those of `ArchiveTarget`.
pub(in crate::archive) struct BackupBucket {
    store: AmazonS3,
    prefix: Path,
    /// Follows each error.
    hint: &'static str,
}

impl BackupBucket {
    pub fn open(bucket: &str, prefix: &str, variables: &AwsVariables) -> Result<Self, Error> {
        let mut builder = AmazonS3Builder::new();
        for (name, value) in &variables.0 {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                check(name, value).map_err(|what| Error::Settings(format!("{name} {what}")))?;
                builder = builder.with_config(key, value);
            }
        }
        let cas = variables.0.get_key_value("AWS_CA_BUNDLE");
        let cas = cas.map(|(name, path)| NamedFile { path: path.into(), setting: Setting::variable(name) });
        let tls = Tls::load(TlsConfig::of_client(cas, None, false)).map_err(settings)?;
        let retry =
            RetryConfig { max_retries: RETRIES, retry_timeout: REQUEST_LIMIT, ..RetryConfig::default() };
        let builder =
            builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(Connections(tls));
        let has_credentials = CREDENTIALS.iter().any(|name| variables.0.contains_key(*name));
        Ok(Self {
            store: builder.build().map_err(settings)?,
            prefix: Path::parse(prefix).map_err(settings)?,
            hint: if has_credentials { "" } else { NO_CREDENTIALS },
        })
    }

    /// Waits for calls of the other methods.
    pub fn run<T>(&self, calls: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        block_on(calls).map_err(|error| Error::S3(error.to_string()))?
    }

    pub async fn create(&self, name: &str, content: Bytes) -> Result<(), Error> {
        match self.store.put_opts(&self.path(name), content.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(()),
            Err(object_store::Error::AlreadyExists { .. }) => Err(Error::Exists(name.to_owned())),
            Err(error) => Err(self.failed(&error)),
        }
    }

    pub async fn get(&self, name: &str) -> Result<Bytes, Error> {
        match self.store.get(&self.path(name)).await {
            Ok(found) => found.bytes().await.map_err(|error| self.failed(&error)),
            Err(object_store::Error::NotFound { .. }) => Err(ObjectFlaw::Missing.at(name)),
            Err(error) => Err(self.failed(&error)),
        }
    }

    pub async fn exists(&self, name: &str) -> Result<bool, Error> {
        match self.store.head(&self.path(name)).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failed(&error)),
        }
    }

    pub async fn children(&self, name: &str) -> Result<Vec<String>, Error> {
        let listed = self.store.list_with_delimiter(Some(&self.path(name))).await;
        let listed = listed.map_err(|error| self.failed(&error))?;
        let paths = listed.common_prefixes.iter().chain(listed.objects.iter().map(|object| &object.location));
        Ok(paths.filter_map(Path::filename).map(str::to_owned).collect())
    }

    pub async fn remove(&self, name: &str, children: &[String]) -> Result<(), Error> {
        let paths: Vec<_> = children.iter().map(|child| Ok(self.path(&format!("{name}/{child}")))).collect();
        let removed = self.store.delete_stream(stream::iter(paths).boxed());
        removed.try_for_each(async |_| Ok(())).await.map_err(|error| self.failed(&error))
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    /// The text may contain an answer of several lines.
    fn failed(&self, error: &object_store::Error) -> Error {
        let text = error.to_string();
        let words: Vec<&str> = text.trim_start_matches("Generic S3 error:").split_whitespace().collect();
        Error::S3(words.join(" ") + self.hint)
    }
}

fn settings(error: impl std::error::Error) -> Error {
    Error::Settings(error.to_string())
}

/// The library panics on values that no URL or header can hold.
fn check(name: &str, value: &str) -> Result<(), &'static str> {
    let is_url = || {
        let url = url::Url::parse(value).ok().filter(|_| value.parse::<Uri>().is_ok());
        url.is_some_and(|url| {
            value.starts_with(&format!("{}://", url.scheme())) && url.scheme().starts_with("http")
        })
    };
    let is_word = || value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if name.contains("ENDPOINT") && !is_url() {
        Err("must be a URL such as https://s3.example.com:9000")
    } else if name.ends_with("REGION") && !is_word() {
        Err("must be a name such as eu-west-1")
    } else if !name.ends_with("FILE") && !value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        Err("has a line break, or a character that is not ASCII")
    } else {
        Ok(())
    }
}

/// Gives each request a connection of its own.
#[derive(Clone)]
struct Connections(Tls);

impl std::fmt::Debug for Connections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connections").finish_non_exhaustive()
    }
}

impl HttpConnector for Connections {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Connections {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        let invalid = || HttpError::new(HttpErrorKind::Unknown, io::Error::other("the URL is invalid"));
        let target = Target::of(&head.uri.to_string()).ok_or_else(invalid)?;
        head.uri = head.uri.path_and_query().ok_or_else(invalid)?.clone().into();
        // A signed request has its own `Host`, which must stay as it is.
        let request = Request::from_parts(head, body.collect().await?.to_bytes());
        let call =
            async { HttpConnection::open(&target, &self.0).await?.call(request, MAX_OBJECT_BYTES).await };
        match tokio::time::timeout(REQUEST_LIMIT, call).await {
            Ok(Ok(answer)) => Ok(answer.map(HttpResponseBody::from)),
            // The library repeats these. The writer of an object expects to meet its own first attempt.
            Ok(Err(error)) => Err(HttpError::new(HttpErrorKind::Request, error)),
            Err(elapsed) => Err(HttpError::new(HttpErrorKind::Timeout, elapsed)),
        }
    }
}
