//! Requests to the API server over TLS, with the token of the pod's service account.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, header};
use overlay_api::http;
use rustix::net::sockopt;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Directory of a pod's service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Environment variable for another directory, for an agent that doesn't run in a pod.
const ACCOUNT_VARIABLE: &str = "OVERLAY_DP_SERVICE_ACCOUNT";
/// TCP keepalive: idle time, interval and number of probes. A server that vanishes is noticed after
/// 25 seconds.
const KEEP_ALIVE: (Duration, Duration, u32) = (Duration::from_secs(10), Duration::from_secs(5), 3);
/// How long a response may take.
const PATIENCE: Duration = Duration::from_secs(10);
/// Maximum size of a response, in bytes.
const ANSWER_LIMIT: usize = 64 << 20;

/// `Accept` header for whole objects.
pub const OBJECT: &str = "application/json";
/// `Accept` header for a list of objects with nothing but their metadata: the images that each node
/// lists would take kilobytes.
pub const NAMES: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// Where the API server is, and how to log in.
#[derive(Clone, Debug)]
pub struct ApiServer {
    /// Name or address.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// Directory with the service account's files: `ca.crt`, `namespace` and `token`.
    pub account: PathBuf,
}

impl ApiServer {
    /// The API server of the cluster in which this process runs as a pod.
    ///
    /// # Errors
    /// Returns an error outside of a pod.
    pub fn of_pod() -> Result<ApiServer> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let host = variable("KUBERNETES_SERVICE_HOST");
        let port = variable("KUBERNETES_SERVICE_PORT");
        let (host, port) = host
            .zip(port)
            .context("this process runs in no Kubernetes pod: use --join and --token")?;
        Ok(ApiServer {
            host,
            port: port.parse().context("KUBERNETES_SERVICE_PORT")?,
            account: variable(ACCOUNT_VARIABLE).map_or_else(|| ACCOUNT.into(), PathBuf::from),
        })
    }

    /// The pod's namespace.
    ///
    /// # Errors
    /// Returns an error if the pod has no service account.
    pub fn namespace(&self) -> Result<String> {
        Ok(self.text_of("namespace")?.trim().to_owned())
    }

    /// Sends a request. `wanted` is [`OBJECT`] or [`NAMES`]. The statuses 404 (no such object) and
    /// 409 (changed by somebody else) are not errors.
    ///
    /// # Errors
    /// Returns an error if the server can't be reached, or answers with another error status.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        wanted: &str,
        body: Option<&Value>,
    ) -> Result<(StatusCode, Value)> {
        let exchange = async {
            let response = self.open(method, path, wanted, body).await?;
            read_response(response).await
        };
        let called = timeout(PATIENCE, exchange).await;
        let called = called.unwrap_or_else(|_| bail!("no answer in {} s", PATIENCE.as_secs()));
        let ApiServer { host, port, .. } = self;
        called.with_context(|| format!("can't ask Kubernetes' API server at {host}:{port}"))
    }

    /// Sends a request, and returns once the response begins.
    ///
    /// # Errors
    /// Returns an error if there is no response. Any status counts as one.
    pub async fn open(
        &self,
        method: Method,
        path: &str,
        wanted: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        let (idle, interval, count) = KEEP_ALIVE;
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, idle)?;
        sockopt::set_tcp_keepintvl(&stream, interval)?;
        sockopt::set_tcp_keepcnt(&stream, count)?;
        let name = ServerName::try_from(self.host.clone())?;
        let stream = self.connector()?.connect(name, stream).await?;
        // Read the token for every request: kubelet renews it about once an hour.
        let token = self.text_of("token")?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, &self.host)
            .header(header::AUTHORIZATION, format!("Bearer {}", token.trim()))
            .header(header::ACCEPT, wanted);
        http::send(stream, request, body).await
    }

    fn connector(&self) -> Result<TlsConnector> {
        let mut roots = RootCertStore::empty();
        let text = self.text_of("ca.crt")?;
        for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
            roots.add(certificate.context("ca.crt")?)?;
        }
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(TlsConnector::from(Arc::new(config)))
    }

    fn text_of(&self, file: &str) -> Result<String> {
        let path = self.account.join(file);
        fs::read_to_string(&path).with_context(|| {
            format!(
                "can't read {}: does the pod have a service account?",
                path.display()
            )
        })
    }
}

/// Reads a response to its end. Fails for the statuses that [`ApiServer::call`] treats as errors.
async fn read_response(response: Response<Incoming>) -> Result<(StatusCode, Value)> {
    let status = response.status();
    let bytes = http::read(response, ANSWER_LIMIT, "its").await?;
    let answer = parse_body(status, &bytes)?;
    if status.is_success() || matches!(status, StatusCode::NOT_FOUND | StatusCode::CONFLICT) {
        return Ok((status, answer));
    }
    let reason = answer["message"].as_str().unwrap_or("no reason");
    bail!("it answers {status}: {reason}")
}

/// Parses a response's body. A proxy's error page need not be JSON, but a success that isn't must not
/// pass for an empty object or list.
fn parse_body(status: StatusCode, bytes: &[u8]) -> Result<Value> {
    match serde_json::from_slice(bytes) {
        Err(_) if !status.is_success() => Ok(Value::Null),
        parsed => parsed.context("its response is not JSON"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_may_have_a_body_that_is_not_json() {
        assert!(parse_body(StatusCode::OK, b"<html>").is_err());
        assert!(
            parse_body(StatusCode::BAD_GATEWAY, b"<html>")
                .unwrap()
                .is_null()
        );
    }
}
