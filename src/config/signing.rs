//! The signing methods for JSON Web Tokens.

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{self, EcdsaSigningAlgorithm, RsaEncoding, VerificationAlgorithm};

/// A signing method, under the name that `--auth-token` uses.
#[derive(Clone, Copy)]
pub struct SigningMethod {
    pub name: &'static str,
    pub kind: SigningKind,
}

#[derive(Clone, Copy)]
pub enum SigningKind {
    Hmac(&'static hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm),
    Ed25519,
}

/// All signing methods that etcd supports.
pub const SIGNING_METHODS: [SigningMethod; 13] = [
    SigningMethod { name: "HS256", kind: SigningKind::Hmac(&hmac::HMAC_SHA256) },
    SigningMethod { name: "HS384", kind: SigningKind::Hmac(&hmac::HMAC_SHA384) },
    SigningMethod { name: "HS512", kind: SigningKind::Hmac(&hmac::HMAC_SHA512) },
    SigningMethod {
        name: "RS256",
        kind: SigningKind::Rsa(&signature::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256),
    },
    SigningMethod {
        name: "RS384",
        kind: SigningKind::Rsa(&signature::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384),
    },
    SigningMethod {
        name: "RS512",
        kind: SigningKind::Rsa(&signature::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512),
    },
    SigningMethod {
        name: "PS256",
        kind: SigningKind::Rsa(&signature::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256),
    },
    SigningMethod {
        name: "PS384",
        kind: SigningKind::Rsa(&signature::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384),
    },
    SigningMethod {
        name: "PS512",
        kind: SigningKind::Rsa(&signature::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512),
    },
    SigningMethod {
        name: "ES256",
        kind: SigningKind::Ecdsa(
            &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
            &signature::ECDSA_P256_SHA256_FIXED,
        ),
    },
    SigningMethod {
        name: "ES384",
        kind: SigningKind::Ecdsa(
            &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
            &signature::ECDSA_P384_SHA384_FIXED,
        ),
    },
    SigningMethod {
        name: "ES512",
        kind: SigningKind::Ecdsa(
            &signature::ECDSA_P521_SHA512_FIXED_SIGNING,
            &signature::ECDSA_P521_SHA512_FIXED,
        ),
    },
    SigningMethod { name: "EdDSA", kind: SigningKind::Ed25519 },
];

impl std::fmt::Debug for SigningMethod {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}
