//! The API for join tokens that expire or admit a limited number of hosts, and for the CA that all
//! tokens name.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST /v1/tokens` | [`TokenCreate`] | [`NewToken`] |
//! | `GET /v1/tokens` | | list of [`LimitedTokenInfo`] |
//! | `DELETE /v1/tokens/{id}` | | the id |
//! | `POST /v1/cluster/rotate-ca` | | [`RotatedCa`] |

use serde::{Deserialize, Serialize};

use crate::TokenInfo;

/// A request for a token. It needs at least one limit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenCreate {
    /// Whether it admits managers.
    #[serde(default)]
    pub manager: bool,
    /// How long it is valid, in seconds.
    pub ttl_s: Option<u64>,
    /// How many hosts it admits.
    pub uses: Option<u32>,
}

/// A valid token, without its secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LimitedTokenInfo {
    /// Names it for removal.
    pub id: String,
    /// Whether it admits managers.
    pub manager: bool,
    /// When it ends, in seconds since 1970.
    pub expires: Option<u64>,
    /// How many more hosts it admits.
    pub uses_left: Option<u32>,
}

/// A token that was just made. It isn't shown again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewToken {
    /// Its id and limits.
    #[serde(flatten)]
    pub limits: LimitedTokenInfo,
    /// The token, and how to use it.
    #[serde(flatten)]
    pub join: TokenInfo,
}

/// The result of a rotation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RotatedCa {
    /// SHA-256 of the new CA's certificate, in hex.
    pub fingerprint: String,
    /// The number of hosts, all of which have a certificate of it.
    pub hosts: usize,
}
