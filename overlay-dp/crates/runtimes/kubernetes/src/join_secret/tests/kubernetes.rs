//! As much of the Kubernetes API server as these tests need: one Secret, and the nodes' names.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::super::JoinSecret;
use crate::ApiServer;

const SECRET: &str = "/api/v1/namespaces/pods/secrets/join";

/// The server, and a service account for it.
pub struct Kubernetes {
    pub secret: Arc<Mutex<Value>>,
    pub nodes: Arc<Mutex<Vec<String>>>,
    server: ApiServer,
    _account: TempDir,
}

impl Kubernetes {
    pub async fn start() -> Kubernetes {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let account = TempDir::new().unwrap();
        for (file, text) in [
            ("ca.crt", own.cert.pem()),
            ("namespace", "pods".to_owned()),
            ("token", "let-me-in\n".to_owned()),
        ] {
            std::fs::write(account.path().join(file), text).unwrap();
        }
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key)
            .unwrap();
        let tls = TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let empty = json!({ "kind": "Secret", "metadata": { "resourceVersion": "1" } });
        let secret = Arc::new(Mutex::new(empty));
        let nodes = Arc::new(Mutex::new(Vec::new()));
        let (told, listed) = (secret.clone(), nodes.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (tls, secret, nodes) = (tls.clone(), told.clone(), listed.clone());
                tokio::spawn(async move {
                    let stream = tls.accept(stream).await.unwrap();
                    let answer = service_fn(move |request| {
                        let (secret, nodes) = (secret.clone(), nodes.clone());
                        async move { Ok::<_, Infallible>(answer(request, &secret, &nodes).await) }
                    });
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), answer)
                        .await;
                });
            }
        });
        let server = ApiServer {
            host: "127.0.0.1".to_owned(),
            port,
            account: PathBuf::from(account.path()),
        };
        Kubernetes {
            secret,
            nodes,
            server,
            _account: account,
        }
    }

    pub fn secret(&self, name: &str) -> JoinSecret {
        JoinSecret::at(self.server.clone(), name, "node").unwrap()
    }
}

async fn answer(
    request: Request<Incoming>,
    secret: &Mutex<Value>,
    nodes: &Mutex<Vec<String>>,
) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let (status, value) = if head.headers[header::AUTHORIZATION] != "Bearer let-me-in" {
        let why = json!({ "message": "who are you?" });
        (StatusCode::UNAUTHORIZED, why)
    } else {
        match (&head.method, head.uri.path()) {
            (&Method::GET, SECRET) => (StatusCode::OK, secret.lock().clone()),
            (&Method::PUT, SECRET) => replace(&mut secret.lock(), &body),
            (&Method::GET, "/api/v1/nodes") => {
                let named = |name: &String| json!({ "metadata": { "name": name } });
                let items: Vec<Value> = nodes.lock().iter().map(named).collect();
                (StatusCode::OK, json!({ "items": items }))
            }
            _ => (StatusCode::NOT_FOUND, json!({})),
        }
    };
    Response::builder()
        .status(status)
        .body(Full::new(value.to_string().into()))
        .unwrap()
}

fn replace(secret: &mut Value, body: &[u8]) -> (StatusCode, Value) {
    let mut new: Value = serde_json::from_slice(body).unwrap();
    let version = &mut new["metadata"]["resourceVersion"];
    if *version != secret["metadata"]["resourceVersion"] {
        return (StatusCode::CONFLICT, json!({ "message": "too late" }));
    }
    let number: u64 = version.as_str().unwrap().parse().unwrap();
    *version = (number + 1).to_string().into();
    *secret = new;
    (StatusCode::OK, secret.clone())
}
